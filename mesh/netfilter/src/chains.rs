//! Portolan's rules in the chains of other programs.

pub(crate) mod docker_user;
pub(crate) mod exceptions;
