// SPDX-License-Identifier: Apache-2.0
//! Metric overrides of the Telemetry API: disable metrics, remove tags, and set tags from expressions.

use std::sync::Arc;

use http::HeaderName;
use proto::waypoint as wire;

use crate::attributes::{Expression, Stream};
use crate::pattern::limit_searches;

/// Maximum length of a tag value, in bytes.
const MAX_TAG_VALUE_BYTES: usize = 256;

/// Maximum length of all tag values of one request, in bytes. Workers cache them with the metric handles.
const MAX_TOTAL_BYTES: usize = 8 << 10;

/// The overrides in order. A later one wins over an earlier one.
#[derive(Debug)]
pub struct MetricOverrides(Box<[MetricOverride]>);

#[derive(Debug)]
struct MetricOverride {
    /// If empty, the override applies to all metrics.
    metric: String,
    disabled: Option<bool>,
    removed: Vec<String>,
    tags: Vec<(String, Expression)>,
}

/// The overrides, with their tag values evaluated for one request.
#[derive(Debug, Clone)]
pub struct EvaluatedOverrides {
    overrides: Arc<MetricOverrides>,
    /// The values of all overrides' tags, in order.
    values: Box<[Box<str>]>,
}

impl PartialEq for EvaluatedOverrides {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.overrides, &other.overrides) && self.values == other.values
    }
}

impl Eq for EvaluatedOverrides {}

impl MetricOverrides {
    /// Returns `None` if there are no overrides.
    pub(super) fn compile(
        overrides: &[wire::MetricOverride],
        needed: &mut [Vec<HeaderName>; 2],
        problems: &mut Vec<String>,
    ) -> Option<Self> {
        let compile_one = |proto: &wire::MetricOverride| {
            let tags = proto.tags.iter().filter_map(|(tag, value)| {
                let value = super::ok_or_report(Expression::compile(value), tag, problems)?;
                value.collect_headers(needed);
                Some((tag.clone(), value))
            });
            MetricOverride {
                tags: tags.collect(),
                metric: proto.metric.clone(),
                disabled: proto.disabled,
                removed: proto.removed_tags.clone(),
            }
        };
        let compiled: Box<[MetricOverride]> = overrides.iter().map(compile_one).collect();
        (!compiled.is_empty()).then_some(Self(compiled))
    }

    /// Calls `record` with the metric's labels after the overrides. Returns `None` if the metric is disabled.
    pub fn apply<T>(
        evaluated: Option<&EvaluatedOverrides>,
        metric: &str,
        labels: &[(&str, &str)],
        record: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> Option<T> {
        let Some(EvaluatedOverrides { overrides, values }) = evaluated else {
            return Some(record(labels));
        };
        let mut labels: Vec<(&str, &str)> = labels.to_vec();
        let mut disabled = false;
        let mut values = values.iter();
        for entry in &overrides.0 {
            let applies = entry.metric.is_empty() || entry.metric == metric;
            // Consume the values even if this override is for another metric.
            let tags = entry.tags.iter().zip(values.by_ref());
            let tags: Vec<_> = tags.map(|((tag, _), value)| (&**tag, &**value)).collect();
            if !applies {
                continue;
            }
            disabled = entry.disabled.unwrap_or(disabled);
            labels.retain(|(name, _)| !entry.removed.iter().any(|removed| removed == name));
            for (tag, value) in tags {
                match labels.iter_mut().find(|(name, _)| *name == tag) {
                    Some(label) => label.1 = value,
                    None => labels.push((tag, value)),
                }
            }
        }
        (!disabled).then(|| record(&labels))
    }
}

impl EvaluatedOverrides {
    /// Evaluates the tag expressions for one request or connection.
    pub fn evaluate(overrides: &Arc<MetricOverrides>, attrs: &Stream<'_>) -> Self {
        let tags = overrides.0.iter().flat_map(|entry| &entry.tags);
        let mut room = MAX_TOTAL_BYTES;
        let values = tags.map(|(_, value)| {
            // Istio's value for a tag that cannot be evaluated.
            let text = value
                .eval(attrs)
                .map_or_else(|| "unknown".to_owned(), |value| value.to_text());
            let length = text.floor_char_boundary(MAX_TAG_VALUE_BYTES.min(room));
            room -= length;
            text[..length].into()
        });

        // Past the limit, only the tags with a `matches()` are unknown.
        let mut evaluated = Box::default();
        let _ = limit_searches(|| evaluated = values.collect());
        Self {
            values: evaluated,
            overrides: Arc::clone(overrides),
        }
    }
}
