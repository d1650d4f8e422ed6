//! Collects the values of one scrape and encodes them in the OpenMetrics text format.

use std::fmt;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::Distribution;

/// Label names and values.
type Labels<'a> = [(&'static str, &'a dyn fmt::Display)];

/// The metric families of one scrape, in the order in which they were added.
#[derive(Debug, Default)]
pub struct Exposition(Vec<Family>);

/// A metric and its series, one per combination of label values.
#[derive(Debug)]
pub struct Family {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Vec<(&'static str, String)>, Value)>,
}

#[derive(Debug, derive_more::From)]
pub enum Value {
    #[from]
    Integer(u64),
    Seconds(f64),
    Ratio(f64),
    #[from]
    Histogram(Distribution),
}

impl From<Duration> for Value {
    fn from(value: Duration) -> Value {
        Value::Seconds(value.as_secs_f64())
    }
}

impl Family {
    /// Adds the only series of a family without labels.
    pub fn value(&mut self, value: impl Into<Value>) {
        self.series(&[], value);
    }

    pub fn series(&mut self, labels: &Labels<'_>, value: impl Into<Value>) -> &mut Family {
        let labels = labels.iter().map(|(name, value)| (*name, value.to_string()));
        self.add(labels.collect(), value);
        self
    }

    /// Like [`Self::series`], for labels that are already text.
    pub fn add(&mut self, labels: Vec<(&'static str, String)>, value: impl Into<Value>) {
        self.series.push((labels, value.into()));
    }
}

impl Exposition {
    /// Adds a counter, whose series are exported as `<name>_total`.
    pub fn counter(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::Counter)
    }

    pub fn gauge(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::Gauge)
    }

    pub fn histogram(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::Histogram)
    }

    fn add(&mut self, name: &'static str, help: &'static str, kind: MetricType) -> &mut Family {
        self.0.push(Family { name, help, kind, series: Vec::new() });
        self.0.last_mut().expect("just added")
    }

    pub fn into_text(self) -> String {
        let mut registry = Registry::default();
        let mut out = String::new();
        registry.register_collector(Box::new(self));
        text::encode(&mut out, &registry).expect("writing to a string cannot fail");
        out
    }
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in &self.0 {
            let mut encoder =
                encoder.encode_descriptor(family.name, family.help, None, family.kind)?;
            let is_gauge = matches!(family.kind, MetricType::Gauge);
            for (labels, value) in &family.series {
                let mut series = encoder.encode_family(labels)?;
                match value {
                    Value::Integer(value) if is_gauge => series.encode_gauge(value),
                    Value::Seconds(value) | Value::Ratio(value) if is_gauge => {
                        series.encode_gauge(value)
                    }
                    Value::Integer(value) => {
                        series.encode_counter::<NoLabelSet, _, u64>(value, None)
                    }
                    Value::Seconds(value) | Value::Ratio(value) => {
                        series.encode_counter::<NoLabelSet, _, u64>(value, None)
                    }
                    Value::Histogram(value) => series.encode_histogram::<NoLabelSet>(
                        value.sum,
                        value.count(),
                        &value.buckets,
                        None,
                    ),
                }?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LocalHistogram;

    #[test]
    fn labels_are_escaped_and_buckets_are_cumulative() {
        let parts = [2_000, 1_000_000_000].map(|duration_us| {
            let part = LocalHistogram::default();
            part.record(duration_us, 3);
            part
        });
        let mut scrape = Exposition::default();
        scrape.counter("a", "").series(&[("queue", &"q\"\n")], 7);
        scrape.histogram("b", "").value(Distribution::of_durations(parts.iter()));
        let text = scrape.into_text();
        for expected in [
            r#"a_total{queue="q\"\n"} 7"#,
            r#"b_bucket{le="0.001"} 0"#,
            r#"b_bucket{le="0.002"} 3"#,
            r#"b_bucket{le="+Inf"} 6"#,
            "b_sum 3000.006",
        ] {
            assert!(text.lines().any(|line| line == expected), "{expected}\n{text}");
        }
    }
}
