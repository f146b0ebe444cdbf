// SPDX-License-Identifier: Apache-2.0
//! Trace context propagation: extracts the context from request headers and injects it for the upstream. No I/O.
//!
//! W3C Trace Context (`traceparent`, `tracestate`) takes precedence over the B3 single header (`b3`), which takes
//! precedence over the B3 multi headers (`x-b3-traceid` and so on). Malformed headers are ignored and removed, because
//! the next hop might parse them differently.

use hbone::wire::TraceParent;
use http::{HeaderMap, HeaderName, HeaderValue};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
const B3: HeaderName = HeaderName::from_static("b3");
const B3_TRACE: HeaderName = HeaderName::from_static("x-b3-traceid");
const B3_SPAN: HeaderName = HeaderName::from_static("x-b3-spanid");
const B3_PARENT: HeaderName = HeaderName::from_static("x-b3-parentspanid");
const B3_SAMPLED: HeaderName = HeaderName::from_static("x-b3-sampled");
const B3_FLAGS: HeaderName = HeaderName::from_static("x-b3-flags");

/// The trace context of an incoming request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext {
    /// Not 0.
    pub trace: u128,
    /// The caller's span id; not 0.
    pub span: u64,
    /// The caller's sampling decision; `None` if it is deferred.
    pub sampled: Option<bool>,
    pub format: PropagationFormat,
}

/// The header format of a trace context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PropagationFormat {
    W3c,
    B3Single,
    B3Multi,
}

/// The waypoint's span for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub trace: u128,
    pub id: u64,
    /// The caller's span id.
    pub parent: Option<u64>,
    pub sampled: bool,
    format: PropagationFormat,
}

/// A B3 sampling decision that was sent without a trace id.
fn sampling_only(headers: &HeaderMap) -> Option<bool> {
    match single_value(headers, &B3) {
        Some("0") => Some(false),
        Some("1" | "d") => Some(true),
        _ => multi_sampled(headers),
    }
}

impl TraceContext {
    /// Extracts a request's trace context, if it has one.
    pub(crate) fn extract(headers: &HeaderMap) -> Option<Self> {
        let w3c = single_value(headers, &TRACEPARENT).and_then(parse_w3c);
        let single = || single_value(headers, &B3).and_then(parse_b3_single);
        w3c.or_else(single).or_else(|| parse_b3_multi(headers))
    }
}

impl Span {
    /// Starts the span of a request. `sample` returns a random number from 0 to 999,999, and `random` returns random
    /// ids.
    pub fn start(
        headers: &HeaderMap,
        sampled_per_million: u32,
        sample: impl FnOnce() -> u32,
        mut random: impl FnMut() -> u128,
    ) -> Self {
        let incoming = TraceContext::extract(headers);
        let decision = incoming.map_or_else(|| sampling_only(headers), |context| context.sampled);
        let sampled = decision.unwrap_or_else(|| sample() < sampled_per_million);
        // Ids must not be 0.
        let id = (random() as u64).max(1);
        Self {
            trace: incoming.map_or_else(|| random().max(1), |context| context.trace),
            id,
            parent: incoming.map(|context| context.span),
            sampled,
            format: incoming.map_or(PropagationFormat::W3c, |context| context.format),
        }
    }

    /// Returns the same span, marked as not sampled.
    pub fn unsampled(self) -> Self {
        Self {
            sampled: false,
            ..self
        }
    }

    /// Injects the context into upstream headers: always as W3C, and also as B3 if it arrived as B3 or `b3` is set.
    pub(crate) fn inject(&self, headers: &mut HeaderMap, b3: bool) {
        let Self {
            trace,
            id,
            parent,
            sampled,
            format,
        } = self;
        if *format != PropagationFormat::W3c || self.parent.is_none() {
            // It belongs to another trace, or to a malformed `traceparent`.
            headers.remove(TRACESTATE);
        }
        for name in [&B3, &B3_TRACE, &B3_SPAN, &B3_PARENT, &B3_SAMPLED, &B3_FLAGS] {
            headers.remove(name);
        }
        let mut set = |name: HeaderName, value: String| {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(name, value);
            }
        };
        let flag = u8::from(*sampled);
        let context = TraceParent::new(*trace, *id).sampled(*sampled);
        set(TRACEPARENT, context.to_string());
        if *format == PropagationFormat::B3Single {
            set(B3, format!("{trace:032x}-{id:016x}-{flag}"));
        }
        if *format != PropagationFormat::B3Multi && !b3 {
            return;
        }
        set(B3_TRACE, format!("{trace:032x}"));
        set(B3_SPAN, format!("{id:016x}"));
        set(B3_SAMPLED, flag.to_string());
        if let Some(parent) = parent {
            set(B3_PARENT, format!("{parent:016x}"));
        }
    }
}

/// The value of a header that occurs exactly once.
fn single_value<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?.trim();
    values.next().is_none().then_some(value)
}

fn parse_w3c(text: &str) -> Option<TraceContext> {
    let parent = TraceParent::parse(text)?;
    Some(TraceContext {
        trace: parent.trace(),
        span: parent.parent(),
        sampled: Some(parent.is_sampled()),
        format: PropagationFormat::W3c,
    })
}

/// Parses `{trace}-{span}[-{sampling}[-{parent}]]`.
fn parse_b3_single(text: &str) -> Option<TraceContext> {
    let mut parts = text.split('-');
    let (trace, span) = (b3_trace(parts.next()?)?, b3_span(parts.next()?)?);
    let sampled = match parts.next() {
        None => None,
        Some("1" | "d") => Some(true),
        Some("0") => Some(false),
        Some(_) => return None,
    };
    if let Some(parent) = parts.next() {
        b3_span(parent)?;
    }
    parts.next().is_none().then_some(TraceContext {
        trace,
        span,
        sampled,
        format: PropagationFormat::B3Single,
    })
}

fn parse_b3_multi(headers: &HeaderMap) -> Option<TraceContext> {
    Some(TraceContext {
        trace: b3_trace(single_value(headers, &B3_TRACE)?)?,
        span: b3_span(single_value(headers, &B3_SPAN)?)?,
        sampled: multi_sampled(headers),
        format: PropagationFormat::B3Multi,
    })
}

fn multi_sampled(headers: &HeaderMap) -> Option<bool> {
    if single_value(headers, &B3_FLAGS) == Some("1") {
        // The debug flag forces sampling.
        return Some(true);
    }
    match single_value(headers, &B3_SAMPLED)? {
        "1" | "true" => Some(true),
        "0" | "false" => Some(false),
        _ => None,
    }
}

fn b3_trace(text: &str) -> Option<u128> {
    let short = || parse_hex::<16>(text);
    parse_hex::<32>(text)
        .or_else(short)
        .filter(|trace| *trace != 0)
}

fn b3_span(text: &str) -> Option<u64> {
    let span = u64::try_from(parse_hex::<16>(text)?).ok()?;
    (span != 0).then_some(span)
}

/// Parses exactly `DIGITS` hex digits.
fn parse_hex<const DIGITS: usize>(text: &str) -> Option<u128> {
    // `from_str_radix` would also accept a sign.
    let is_valid = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid
        .then(|| u128::from_str_radix(text, 16).ok())
        .flatten()
}

/// Fuzz target: checks that an injected context is extracted unchanged.
#[doc(hidden)]
pub fn check_round_trip(headers: &HeaderMap, b3: bool) {
    let incoming = TraceContext::extract(headers);
    let span = Span::start(headers, 500_000, || 1, || 7);
    let mut injected = headers.clone();
    span.inject(&mut injected, b3);
    let extracted =
        TraceContext::extract(&injected).expect("injected headers are a valid trace context");
    assert_eq!(
        (extracted.trace, extracted.span, extracted.sampled),
        (span.trace, span.id, Some(span.sampled))
    );
    if let Some(incoming) = incoming {
        assert_eq!(
            (extracted.trace, span.parent),
            (incoming.trace, Some(incoming.span))
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let header = |(name, value): &(&'static str, &str)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_bytes(value.as_bytes()).unwrap(),
            )
        };
        pairs.iter().map(header).collect()
    }

    const TRACE: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
    const SPAN: u64 = 0x00f0_67aa_0ba9_02b7;

    #[test]
    fn contexts_are_extracted_in_all_formats() {
        let check =
            |pairs: &[(&'static str, &str)], sampled: Option<bool>, format: PropagationFormat| {
                let expected = TraceContext {
                    trace: TRACE,
                    span: SPAN,
                    sampled,
                    format,
                };
                assert_eq!(
                    TraceContext::extract(&headers(pairs)),
                    Some(expected),
                    "{pairs:?}"
                );
            };
        let w3c = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        check(&[("traceparent", w3c)], Some(true), PropagationFormat::W3c);
        check(
            &[("traceparent", &w3c.replace("-01", "-00"))],
            Some(false),
            PropagationFormat::W3c,
        );
        check(
            &[("traceparent", &format!("01{}-later", &w3c[2..]))],
            Some(true),
            PropagationFormat::W3c,
        );
        let b3 = "4bf92f3577b34da6a3ce929d0e0e4736-00F067AA0BA902B7";
        check(&[("b3", b3)], None, PropagationFormat::B3Single);
        check(
            &[("b3", &format!("{b3}-d"))],
            Some(true),
            PropagationFormat::B3Single,
        );
        check(
            &[("b3", &format!("{b3}-0-0000000000000001"))],
            Some(false),
            PropagationFormat::B3Single,
        );
        let multi = [("x-b3-traceid", &b3[..32]), ("x-b3-spanid", &b3[33..])];
        check(&multi, None, PropagationFormat::B3Multi);
        check(
            &[multi[0], multi[1], ("x-b3-sampled", "1")],
            Some(true),
            PropagationFormat::B3Multi,
        );
        check(
            &[multi[0], multi[1], ("x-b3-flags", "1")],
            Some(true),
            PropagationFormat::B3Multi,
        );
        check(
            &[("b3", "0"), ("traceparent", w3c)],
            Some(true),
            PropagationFormat::W3c,
        );
        let short =
            TraceContext::extract(&headers(&[("b3", "00000000000000ab-0000000000000001-1")]));
        assert_eq!(short.map(|context| context.trace), Some(0xab));
    }

    #[test]
    fn malformed_contexts_are_ignored() {
        let w3c = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        for text in [
            "",
            &w3c.to_uppercase(),
            &format!("{w3c}-more"),
            &format!("ff{}", &w3c[2..]),
            &w3c.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
            &w3c.replace("00f067aa0ba902b7", &"0".repeat(16)),
            &w3c[..w3c.len() - 1],
            &w3c.replace("4bf9", "+bf9"),
        ] {
            assert_eq!(
                TraceContext::extract(&headers(&[("traceparent", text)])),
                None,
                "{text}"
            );
        }
        let twice = headers(&[("traceparent", w3c), ("traceparent", w3c)]);
        let mut both = twice.clone();
        both.append(
            "traceparent",
            HeaderValue::from_bytes(w3c.as_bytes()).unwrap(),
        );
        assert_eq!(TraceContext::extract(&both), None);
        for text in [
            "1",
            "ab-1",
            "00000000000000ab-0000000000000001-2",
            "00000000000000ab-0000000000000001-1-2",
        ] {
            assert_eq!(
                TraceContext::extract(&headers(&[("b3", text)])),
                None,
                "{text}"
            );
        }
    }

    #[test]
    fn trace_is_continued_with_the_callers_sampling_decision() {
        let start = |pairs: &[(&'static str, &str)], per_million| {
            Span::start(&headers(pairs), per_million, || 500_000, || 0x99)
        };
        let w3c = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
        let pairs = [("traceparent", w3c), ("tracestate", "a=b")];
        let span = start(&pairs, 1_000_000);
        assert_eq!(
            (span.trace, span.parent, span.sampled),
            (TRACE, Some(SPAN), false)
        );
        let mut upstream = headers(&pairs);
        span.inject(&mut upstream, false);
        assert_eq!(
            upstream["traceparent"],
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000099-00"
        );
        assert_eq!(upstream["tracestate"], "a=b");
        assert!(!upstream.contains_key("b3"));
        assert!(start(&[], 500_001).sampled);
        assert!(!start(&[], 500_000).sampled);
        assert!(start(&[("b3", "1")], 0).sampled);
        assert!(!start(&[("x-b3-sampled", "0")], 1_000_000).sampled);
    }

    #[test]
    fn b3_is_propagated_as_b3_and_malformed_headers_are_removed() {
        let pairs = [
            ("b3", "00000000000000ab-0000000000000001-1"),
            ("tracestate", "a=b"),
        ];
        let mut upstream = headers(&pairs);
        Span::start(&upstream, 0, || 0, || 0x99).inject(&mut upstream, false);
        assert_eq!(
            upstream["b3"],
            "000000000000000000000000000000ab-0000000000000099-1"
        );
        assert_eq!(
            upstream["traceparent"],
            "00-000000000000000000000000000000ab-0000000000000099-01"
        );
        assert!(!upstream.contains_key("x-b3-traceid") && !upstream.contains_key("tracestate"));
        let mut upstream = headers(&[
            ("traceparent", "nonsense"),
            ("tracestate", "a=b"),
            ("b3", "nonsense"),
        ]);
        Span::start(&upstream, 0, || 0, || 0x99).inject(&mut upstream, true);
        assert_eq!(
            upstream["traceparent"],
            format!("00-{:032x}-{:016x}-00", 0x99, 0x99)
        );
        assert!(!upstream.contains_key("b3") && !upstream.contains_key("tracestate"));
        assert_eq!(upstream["x-b3-sampled"], "0");
        assert!(!upstream.contains_key("x-b3-parentspanid"));
    }

    proptest! {
        #[test]
        fn injected_context_round_trips(
            name in prop::sample::select(vec!["traceparent", "b3", "x-b3-traceid"]),
            value in "[0-9a-fA-F]{0,33}(-[0-9a-f]{0,17}){0,3}", b3: bool,
        ) {
            let request = headers(&[(name, &value), ("x-b3-spanid", "00000000000000ab")]);
            let span = Span::start(&request, 500_000, || 1, || 7);
            let mut upstream = request;
            span.inject(&mut upstream, b3);
            let extracted = TraceContext::extract(&upstream).unwrap();
            prop_assert_eq!((extracted.trace, extracted.span, extracted.sampled), (span.trace, span.id, Some(span.sampled)));
        }
    }
}
