//! Defines metrics, and collects their samples into the metric families that the encoder takes.

use std::{collections::BTreeMap, time::Duration};

use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType, Summary,
};

/// A metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Definition {
    /// The name, with its prefix and unit.
    pub name: &'static str,
    /// The type.
    pub kind: Kind,
    /// The names of the labels.
    pub labels: &'static [&'static str],
    /// The description, which `docs/metrics.md` repeats.
    pub help: &'static str,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A number that only rises until the agent restarts.
    Counter,
    /// A number that rises and falls.
    Gauge,
    /// The number of observations by size.
    Histogram,
    /// The sum and the number of observations.
    Summary,
}

/// Defines a constant for each metric, and `METRICS`, which lists them.
#[macro_export]
macro_rules! define_metrics {
    ($($id:ident = $kind:ident $name:literal [$($label:literal),*] $help:literal;)*) => {
        $(pub(crate) const $id: $crate::metrics::Definition = $crate::metrics::Definition {
            name: $name,
            kind: $crate::metrics::Kind::$kind,
            labels: &[$($label),*],
            help: $help,
        };)*

        /// The metrics of this crate.
        pub const METRICS: &[$crate::metrics::Definition] = &[$($id),*];
    };
}

/// The samples by metric and label values.
#[derive(Debug, Default)]
pub struct Exposition(BTreeMap<&'static str, (Definition, Samples)>);

type Samples = BTreeMap<Vec<String>, Sample>;

#[derive(Debug, Default)]
struct Sample {
    /// The value of a counter or gauge, or the sum of observed times in seconds.
    value: f64,
    /// The number of observed times.
    count: u64,
    buckets: Vec<Bucket>,
}

impl Exposition {
    /// Adds a value to the sample with these labels. Values with the same labels are summed,
    /// because a service has several frontends with one port if it is published at several
    /// addresses.
    pub fn add(&mut self, metric: &Definition, labels: &[&str], value: impl Value) {
        self.sample(metric, labels).value += value.number();
    }

    /// Adds a histogram or a summary of times. `within` contains the number of times up to each
    /// bound.
    pub fn add_times(
        &mut self,
        metric: &Definition,
        labels: &[&str],
        (sum, count): (Duration, u64),
        within: impl IntoIterator<Item = (Duration, u64)>,
    ) {
        let bucket = |(bound, count): (Duration, u64)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound.as_secs_f64());
            bucket.set_cumulative_count(count);
            bucket
        };
        let buckets = within.into_iter().map(bucket).collect();
        *self.sample(metric, labels) = Sample { value: sum.as_secs_f64(), count, buckets };
    }

    fn sample(&mut self, metric: &Definition, labels: &[&str]) -> &mut Sample {
        debug_assert_eq!(metric.labels.len(), labels.len(), "{}", metric.name);
        let (_, samples) = self.0.entry(metric.name).or_insert_with(|| (*metric, Samples::new()));
        samples.entry(labels.iter().map(|&label| label.to_owned()).collect()).or_default()
    }

    /// Returns the metric families, sorted by name.
    pub fn families(self) -> Vec<MetricFamily> {
        self.0.into_values().map(|(metric, samples)| family(metric, samples)).collect()
    }
}

/// A number that can be converted to Prometheus' type.
pub trait Value {
    /// Converts the number.
    fn number(self) -> f64;
}

impl Value for f64 {
    fn number(self) -> f64 {
        self
    }
}

macro_rules! values {
    ($($number:ty)*) => {$(
        impl Value for $number {
            fn number(self) -> f64 {
                self as f64
            }
        }
    )*};
}

values!(u64 usize);

macro_rules! small_values {
    ($($number:ty)*) => {$(
        impl Value for $number {
            fn number(self) -> f64 {
                f64::from(self)
            }
        }
    )*};
}

small_values!(u8 u32 bool);

fn family(metric: Definition, samples: Samples) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(metric.name.to_owned());
    family.set_help(metric.help.to_owned());
    family.set_field_type(match metric.kind {
        Kind::Counter => MetricType::COUNTER,
        Kind::Gauge => MetricType::GAUGE,
        Kind::Histogram => MetricType::HISTOGRAM,
        Kind::Summary => MetricType::SUMMARY,
    });
    family.set_metric(
        samples.into_iter().map(|(labels, sample)| exposed(metric, labels, sample)).collect(),
    );
    family
}

fn exposed(metric: Definition, labels: Vec<String>, sample: Sample) -> Metric {
    let pairs = metric.labels.iter().zip(labels).map(|(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value(value);
        pair
    });
    let mut exposed = Metric::from_label(pairs.collect());
    match metric.kind {
        Kind::Counter => {
            let mut counter = Counter::default();
            counter.set_value(sample.value);
            exposed.set_counter(counter);
        }
        Kind::Gauge => {
            let mut gauge = Gauge::default();
            gauge.set_value(sample.value);
            exposed.set_gauge(gauge);
        }
        Kind::Histogram => {
            let mut histogram = Histogram::default();
            histogram.set_sample_sum(sample.value);
            histogram.set_sample_count(sample.count);
            histogram.set_bucket(sample.buckets);
            exposed.set_histogram(histogram);
        }
        Kind::Summary => {
            let mut summary = Summary::default();
            summary.set_sample_sum(sample.value);
            summary.set_sample_count(sample.count);
            exposed.set_summary(summary);
        }
    }
    exposed
}
