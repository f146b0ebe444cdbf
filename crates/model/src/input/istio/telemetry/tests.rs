// SPDX-License-Identifier: Apache-2.0

use serde_json::{Value, json};
use wire::access_log::Format;

use attributes::cel::describe;

use super::*;
use crate::object::Parsed;

fn telemetry(namespace: &str, spec: Value) -> Parsed<Telemetry> {
    let object = json!({"metadata": {"name": "t", "namespace": namespace}, "spec": spec});
    let object: kinds::Telemetry = serde_json::from_value(object).expect("a Telemetry");
    parse(&object, "istio-system")
}

fn valid(spec: Value) -> Telemetry {
    let parsed = telemetry("shop", spec);
    assert_eq!(parsed.problems, []);
    parsed.value
}

/// Looks up a provider in a typical mesh configuration.
fn lookup(name: &str) -> Result<Sink, String> {
    lookup_sink(name, None, configured)
}

fn configured(name: &str) -> Option<Result<Sink, String>> {
    let collector = Some(wire::Collector {
        namespace: String::new(),
        hostname: "otel.obs".to_owned(),
        port: 4317,
        ..wire::Collector::default()
    });
    let settings = json!({"logFormat": {"labels": {"code": "%RESPONSE_CODE%"}}});
    Some(match name {
        "otel" => parse_provider("opentelemetry", collector, &serde_json::Map::new(), None),
        "als" => parse_provider(
            "envoyOtelAls",
            collector,
            settings.as_object().expect("one"),
            None,
        ),
        "zip" => parse_provider("zipkin", None, &serde_json::Map::new(), None),
        "own" => parse_provider(
            "envoyFileAccessLog",
            None,
            settings.as_object().expect("one"),
            None,
        ),
        _ => return None,
    })
}

fn merged(specs: &[Value]) -> Option<wire::Telemetry> {
    let levels: Vec<Telemetry> = specs.iter().cloned().map(valid).collect();
    let levels: Vec<&Telemetry> = levels.iter().collect();
    merge(&levels, TrafficMode::Server, lookup)
}

fn formats(specs: &[Value]) -> Option<Vec<String>> {
    let logs = merged(specs)?.access_logs?;
    let descriptions = logs.each.iter().map(|log| {
        let kind = match (&log.format, &log.collector) {
            (Some(Format::Text(_)), Some(_)) if log.attributes.contains_key("code") => {
                "collector code"
            }
            (Some(Format::Text(_)), Some(_)) => "collector",
            (Some(Format::Text(_)), None) => "text",
            (Some(Format::Json(_)), None) => "json",
            (Some(Format::Own(())), None) => "own",
            _ => "nothing",
        };
        let filter = log
            .filter
            .as_ref()
            .map(|filter| format!(" if {}", describe(filter)));
        format!("{kind}{}", filter.unwrap_or_default())
    });
    Some(descriptions.collect())
}

#[test]
fn the_narrower_access_log_wins_and_inherits_unset_providers() {
    let check = |specs: &[Value], expected: Option<&[&str]>| {
        let found = formats(specs);
        let found = found
            .as_ref()
            .map(|all| all.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(found.as_deref(), expected, "{specs:?}");
    };
    let logs = |logs: Value| json!({"accessLogging": logs});
    check(&[], None);
    check(&[json!({"tracing": [{}]})], None);
    check(&[logs(json!([{}]))], Some(&["text"]));
    check(
        &[logs(
            json!([{"providers": [{"name": "own"}, {"name": "als"}]}]),
        )],
        Some(&["json", "collector code"]),
    );
    check(&[logs(json!([{"disabled": true}]))], Some(&[]));
    let filtered = json!([{"filter": {"expression": "response.code >= 500"}}]);
    check(
        &[
            logs(json!([{"providers": [{"name": "own"}]}])),
            logs(filtered),
        ],
        Some(&["json if AT_LEAST(RESPONSE_CODE, 500)"]),
    );
    check(
        &[logs(json!([{"disabled": true}])), logs(json!([{}]))],
        Some(&["text"]),
    );
    // An unusable provider falls back to the native log format.
    check(
        &[logs(json!([{"providers": [{"name": "lost"}]}]))],
        Some(&["own"]),
    );
    // Client-side settings do not apply to a waypoint.
    check(
        &[logs(
            json!([{"match": {"mode": "CLIENT"}, "disabled": true}]),
        )],
        None,
    );
}

#[test]
fn traces_are_merged_field_by_field_and_tags_as_a_whole() {
    let all = merged(&[
        json!({"tracing": [{"providers": [{"name": "otel"}], "randomSamplingPercentage": 10,
            "customTags": {"a": {"literal": {"value": "1"}}, "b": {"header": {"name": "X-B", "defaultValue": "-"}}}}]}),
        json!({"tracing": [{"disableSpanReporting": true}]}),
        json!({"tracing": [{"randomSamplingPercentage": 0.5, "customTags": {"c": {"literal": {"value": "2"}}}}]}),
    ]);
    let tracing = all.and_then(|all| all.tracing).expect("tracing");
    assert_eq!(
        tracing.collector.map(|collector| collector.port),
        Some(4317)
    );
    assert_eq!(tracing.sampled_per_million, 5000);
    assert!(tracing.disable_reporting && !tracing.b3);
    let tags: Vec<_> = tracing.tags.iter().map(|tag| tag.name.as_str()).collect();
    assert_eq!(tags, ["c"]);
    let zipkin = merged(&[json!({"tracing": [{"providers": [{"name": "zip"}]}]})]);
    let zipkin = zipkin.and_then(|all| all.tracing).expect("tracing");
    assert_eq!(
        (zipkin.collector, zipkin.b3, zipkin.sampled_per_million),
        (None, true, 10_000)
    );
}

#[test]
fn unsupported_settings_are_reported_by_field() {
    let check = |spec: Value, field: &str, reason: &str| {
        let problems = telemetry("shop", spec).problems;
        let reported = problems
            .iter()
            .any(|problem| problem.field == field && problem.reason.contains(reason));
        assert!(reported, "{field}: {problems:?}");
    };
    check(json!({"other": 1}), "spec.other", "is not known");
    check(
        json!({"accessLogging": [{"filter": {"expression": "xds.a == 1"}}]}),
        "spec.accessLogging[0].filter.expression",
        "\"xds.a\" is not known; everything is logged",
    );
    check(
        json!({"tracing": [{}, {}]}),
        "spec.tracing[1]",
        "only the first one is used",
    );
    check(
        json!({"tracing": [{"randomSamplingPercentage": 101.0}]}),
        "spec.tracing[0].randomSamplingPercentage",
        "0 to 100",
    );
    check(
        json!({"tracing": [{"customTags": {"x": {"environment": {"name": "A"}}}}]}),
        "spec.tracing[0].customTags[x]",
        "is of kind environment: waypoints support only literals and headers; it is ignored",
    );
    check(
        json!({"tracing": [{"useRequestIdForTraceSampling": true}]}),
        "spec.tracing[0].useRequestIdForTraceSampling",
        "has no effect",
    );
    check(
        json!({"metrics": [{"reportingInterval": "5s"}]}),
        "spec.metrics[0].reportingInterval",
        "has no effect",
    );
    check(
        json!({"metrics": [{"overrides": [{"tagOverrides": {"t": {"value": "no.such"}}}]}]}),
        "spec.metrics[0].overrides[0].tagOverrides[t].value",
        "\"no.such\" is not known; the tag stays as it is",
    );
    check(
        json!({"metrics": [{"overrides": [{"tagOverrides": {"9": {"operation": "REMOVE"}}}]}]}),
        "spec.metrics[0].overrides[0].tagOverrides[9]",
        "is not a valid label name",
    );
    check(
        json!({"metrics": [{"overrides": [{"match": {"metric": "NOPE"}}]}]}),
        "spec.metrics[0].overrides[0].match",
        "NOPE",
    );
}

#[test]
fn metric_overrides_use_prometheus_names() {
    let config = valid(json!({"metrics": [{"overrides": [
        {"match": {"metric": "REQUEST_COUNT", "mode": "SERVER"}, "tagOverrides":
            {"source_app": {"operation": "REMOVE"}, "host": {"value": "request.host"}}},
        {"match": {"metric": "REQUEST_SIZE", "mode": "CLIENT"}, "disabled": true},
        {"disabled": true},
    ]}]}));
    let metrics: Vec<_> = config
        .metrics
        .iter()
        .map(|entry| {
            let tags = entry.tags.iter();
            let tags = tags.map(|(tag, value)| format!(";{tag}={}", describe(value)));
            (
                entry.metric.as_str(),
                entry.disabled,
                entry.removed_tags.join(",") + &tags.collect::<String>(),
            )
        })
        .collect();
    assert_eq!(
        metrics,
        [
            (
                "istio_requests_total",
                None,
                "source_app;host=REQUEST_AUTHORITY".to_owned()
            ),
            ("", Some(true), String::new())
        ]
    );
}

#[test]
fn unsuitable_providers_are_reported_at_their_reference() {
    let config = valid(json!({
        "accessLogging": [{"providers": [{"name": "als"}, {"name": "zip"}, {"name": "lost"}]}],
        "tracing": [{"providers": [{"name": "own"}]}],
        "metrics": [{"providers": [{"name": "prometheus"}, {"name": "otel"}]}],
    }));
    let problems = config.provider_problems(lookup);
    let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
    assert_eq!(
        problems,
        [
            "spec.accessLogging[0].providers[1].name: \"zip\" does not accept logs; the native log format is used",
            "spec.accessLogging[0].providers[2].name: \"lost\" is not among the mesh's extensionProviders; the native log format is used",
            "spec.tracing[0].providers[0].name: \"own\" does not accept spans",
            "spec.metrics[0].providers[1].name: \"otel\" cannot receive waypoint metrics: they are only exposed for Prometheus to scrape",
        ]
    );
}

#[test]
fn client_and_server_modes_have_separate_logs() {
    let config = valid(json!({"accessLogging": [
        {"match": {"mode": "CLIENT"}, "providers": [{"name": "als"}]},
        {"match": {"mode": "SERVER"}, "disabled": true},
    ]}));
    let log_count = |side| merge::merge_logs(&[&config], side, &lookup).map(|logs| logs.len());
    assert_eq!(
        (
            log_count(TrafficMode::Client),
            log_count(TrafficMode::Server)
        ),
        (Some(1), Some(0))
    );
}

#[test]
fn overrides_with_too_many_tags_are_ignored_with_a_reason() {
    let tags = |count: usize| {
        let tags = (0..count).map(|n| (format!("t{n}"), json!({"value": "request.url_path"})));
        json!({"tagOverrides": serde_json::Map::from_iter(tags)})
    };
    let parsed = telemetry(
        "shop",
        json!({"metrics": [{"overrides": [tags(200), tags(200), tags(1)]}]}),
    );

    let counts = parsed.value.metrics.iter().map(|entry| entry.tags.len());
    assert_eq!(Vec::from_iter(counts), [200, 1]);
    assert_eq!(parsed.problems[0].field, "spec.metrics[0].overrides[1]");
}
