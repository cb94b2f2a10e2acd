//! Tests of the catalog and its records.

mod following;
mod records;
mod workers;
