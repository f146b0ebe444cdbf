// SPDX-License-Identifier: Apache-2.0
//! Parser for a subset of CEL (Common Expression Language). Expressions are parsed here, so a waypoint only evaluates
//! them.
//!
//! ```text
//! or = and ("||" and)*            and = comparison ("&&" comparison)*
//! comparison = unary (("==" | "!=" | "<" | "<=" | ">" | ">=" | "in") unary)?
//! unary = "!" unary | "(" or ")" | "[" unary,* "]" | literal | has(operand) | string(or)
//!       | operand ("." method "(" unary ")")?
//! ```
//!
//! Anything else is rejected with an error that names it: arithmetic, conditionals, macros, and unsupported attributes.

use proto::waypoint as wire;
use proto::waypoint::expression::Kind;
use proto::waypoint::{Known, Operation};

use crate::input::route;

/// The maximum length of an expression.
const MAX_LEN: usize = 4096;
/// The maximum nesting of parentheses and negations. Each level may produce four calls and each call two messages, and
/// protobuf decoders have a recursion limit of 100.
const MAX_DEPTH: usize = 10;

/// Parses a boolean expression.
///
/// # Errors
/// Describes what is invalid, and its position.
pub(super) fn filter(text: &str) -> Result<wire::Expression, String> {
    let expr = parse(text)?;
    match ExprType::of(&expr) {
        ExprType::Bool => Ok(expr),
        other => Err(format!("evaluates to {}, not a boolean", other.as_str())),
    }
}

/// Parses an expression of any type.
///
/// # Errors
/// Describes what is invalid, and its position.
pub(super) fn parse(text: &str) -> Result<wire::Expression, String> {
    if text.len() > MAX_LEN {
        return Err(format!("is longer than {MAX_LEN} characters"));
    }
    let mut parser = Parser {
        text,
        pos: 0,
        depth: 0,
    };
    let expr = parser.parse_or()?;
    parser.skip_space();
    match parser.rest() {
        "" => Ok(expr),
        rest => Err(parser.error_at(&format!("unexpected {:?}", excerpt(rest)))),
    }
}

struct Parser<'t> {
    text: &'t str,
    pos: usize,
    depth: usize,
}

const COMPARISONS: [(&str, Operation); 6] = [
    ("==", Operation::Equal),
    ("!=", Operation::Unequal),
    ("<=", Operation::AtMost),
    (">=", Operation::AtLeast),
    ("<", Operation::Less),
    (">", Operation::Greater),
];

const METHODS: [(&str, Operation); 4] = [
    ("startsWith", Operation::StartsWith),
    ("endsWith", Operation::EndsWith),
    ("contains", Operation::Contains),
    ("matches", Operation::Matches),
];

const OPERANDS: [(&str, Known); 22] = [
    ("request.path", Known::RequestPath),
    ("request.url_path", Known::RequestUrlPath),
    ("request.query", Known::RequestQuery),
    ("request.host", Known::RequestAuthority),
    ("request.scheme", Known::RequestScheme),
    ("request.method", Known::RequestMethod),
    ("request.protocol", Known::RequestVersion),
    ("request.id", Known::RequestId),
    ("request.useragent", Known::RequestUserAgent),
    ("request.size", Known::RequestSize),
    ("request.total_size", Known::RequestSize),
    ("response.code", Known::ResponseCode),
    ("response.grpc_status", Known::ResponseGrpcStatus),
    ("response.size", Known::ResponseSize),
    ("response.total_size", Known::ResponseSize),
    ("response.code_details", Known::ResponseCodeDetails),
    ("connection.mtls", Known::ConnectionMtls),
    ("connection.uri_san_peer_certificate", Known::SourceIdentity),
    ("source.address", Known::SourceAddress),
    ("source.port", Known::SourcePort),
    ("destination.port", Known::AskedPort),
    ("upstream.address", Known::UpstreamAddress),
];

const HEADERS: [(&str, Known); 2] = [
    ("request.headers", Known::AnyRequestHeader),
    ("response.headers", Known::AnyResponseHeader),
];

/// The type of an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExprType {
    String,
    Number,
    Bool,
}

impl ExprType {
    fn of(expression: &wire::Expression) -> Self {
        match &expression.kind {
            Some(Kind::Text(_)) | None => Self::String,
            Some(Kind::Number(_)) => Self::Number,
            Some(Kind::Truth(_)) => Self::Bool,
            Some(Kind::Operand(operand)) => match operand.known() {
                Known::ConnectionMtls => Self::Bool,
                Known::RequestSize
                | Known::ResponseCode
                | Known::ResponseGrpcStatus
                | Known::ResponseSize
                | Known::SourcePort
                | Known::AskedPort => Self::Number,
                _ => Self::String,
            },
            Some(Kind::Call(call)) => match call.operation() {
                Operation::ToText => Self::String,
                _ => Self::Bool,
            },
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::String => "a string",
            Self::Number => "a number",
            Self::Bool => "a boolean",
        }
    }
}

impl Parser<'_> {
    fn parse_or(&mut self) -> Result<wire::Expression, String> {
        self.parse_chain("||", Operation::Or, Self::parse_and)
    }

    fn parse_and(&mut self) -> Result<wire::Expression, String> {
        self.parse_chain("&&", Operation::And, Self::parse_comparison)
    }

    fn parse_chain(
        &mut self,
        token: &str,
        operation: Operation,
        parse_operand: impl Fn(&mut Self) -> Result<wire::Expression, String>,
    ) -> Result<wire::Expression, String> {
        let first = parse_operand(self)?;
        let mut arguments = vec![first];
        while self.eat(token) {
            arguments.push(parse_operand(self)?);
        }
        match arguments.len() {
            1 => Ok(arguments.swap_remove(0)),
            _ => self.checked_call(operation, arguments),
        }
    }

    fn parse_comparison(&mut self) -> Result<wire::Expression, String> {
        let left = self.parse_unary()?;
        self.skip_space();
        if self.rest().starts_with("in ") || self.rest().starts_with("in[") {
            self.pos += 2;
            return self.parse_in(left);
        }
        for (token, operation) in COMPARISONS {
            if self.eat(token) {
                let right = self.parse_unary()?;
                return self.checked_call(operation, vec![left, right]);
            }
        }
        Ok(left)
    }

    fn parse_in(&mut self, left: wire::Expression) -> Result<wire::Expression, String> {
        if !self.eat("[") {
            // `'name' in headers` tests whether the header is present.
            let Some(Kind::Text(name)) = &left.kind else {
                return Err(self.error_at("a list is expected after \"in\""));
            };
            let name = name.to_ascii_lowercase();
            let ident = self.identifier();
            let headers = HEADERS.iter().find(|(path, _)| *path == ident);
            let (_, known) = headers
                .ok_or_else(|| self.error_at(&format!("unexpected {ident:?} after \"in\"")))?;
            return self.checked_call(Operation::Has, vec![operand(*known, name)]);
        }
        let mut arguments = vec![left];
        while !self.eat("]") {
            arguments.push(self.parse_unary()?);
            if !self.eat(",") && !self.rest().trim_start().starts_with(']') {
                return Err(self.error_at("\",\" or \"]\" is expected"));
            }
        }
        self.checked_call(Operation::OneOf, arguments)
    }

    /// Builds a call after checking its argument types. A mismatch could never be true, so it is reported.
    fn checked_call(
        &self,
        operation: Operation,
        arguments: Vec<wire::Expression>,
    ) -> Result<wire::Expression, String> {
        let first = arguments.first().map_or(ExprType::String, ExprType::of);
        let expected = match operation {
            Operation::And | Operation::Or | Operation::Not => ExprType::Bool,
            Operation::StartsWith
            | Operation::EndsWith
            | Operation::Contains
            | Operation::Matches => ExprType::String,
            Operation::Has | Operation::ToText => {
                return Ok(call(operation, arguments));
            }
            _ => first,
        };
        let mismatch = arguments
            .iter()
            .map(ExprType::of)
            .find(|actual| *actual != expected);
        match mismatch {
            None => Ok(call(operation, arguments)),
            Some(mismatch) => {
                let (mismatch, expected) = (mismatch.as_str(), expected.as_str());
                Err(self.error_at(&format!("expected {expected}, found {mismatch}")))
            }
        }
    }

    fn parse_unary(&mut self) -> Result<wire::Expression, String> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(format!("is nested deeper than {MAX_DEPTH}"));
        }
        let expr = self.parse_unary_inner();
        self.depth -= 1;
        expr
    }

    fn parse_unary_inner(&mut self) -> Result<wire::Expression, String> {
        self.skip_space();
        if !self.rest().starts_with("!=") && self.eat("!") {
            let inner = self.parse_unary()?;
            return self.checked_call(Operation::Not, vec![inner]);
        }
        if self.eat("(") {
            let inner = self.parse_or()?;
            return match self.eat(")") {
                true => Ok(inner),
                false => Err(self.error_at("\")\" is expected")),
            };
        }
        match self.rest().chars().next() {
            Some('"' | '\'') => self.parse_string().map(|text| kind(Kind::Text(text))),
            Some('0'..='9' | '-') => self.parse_number(),
            _ => self.parse_named(),
        }
    }

    fn parse_named(&mut self) -> Result<wire::Expression, String> {
        let start = self.pos;
        let ident = self.identifier();
        match ident.as_str() {
            "" => return Err(self.error_at(&format!("unexpected {:?}", excerpt(self.rest())))),
            "true" | "false" => return Ok(kind(Kind::Truth(ident == "true"))),
            "has" if self.eat("(") => {
                let name = self.identifier();
                let operand = self.parse_operand(&name)?;
                return match self.eat(")") {
                    true => Ok(call(Operation::Has, vec![operand])),
                    false => Err(self.error_at("\")\" is expected")),
                };
            }
            "string" if self.eat("(") => {
                let inner = self.parse_or()?;
                return match self.eat(")") {
                    true => Ok(call(Operation::ToText, vec![inner])),
                    false => Err(self.error_at("\")\" is expected")),
                };
            }
            _ => {}
        }
        let method = METHODS.iter().find_map(|(method, operation)| {
            let subject = ident.strip_suffix(method)?.strip_suffix('.')?;
            Some((subject.to_owned(), *operation))
        });
        let (name, operation) =
            method.map_or((ident, None), |(name, operation)| (name, Some(operation)));
        self.pos = start + name.len();
        let subject = self.parse_operand(&name)?;
        let operation = operation.or_else(|| {
            // The method follows a header name in brackets.
            METHODS.iter().find_map(|(method, operation)| {
                self.rest().strip_prefix('.')?.strip_prefix(method)?;
                Some(*operation)
            })
        });
        let Some(operation) = operation else {
            return Ok(subject);
        };
        self.eat(".");
        self.identifier();
        if !self.eat("(") {
            return Err(self.error_at("\"(\" is expected"));
        }
        let argument = self.parse_unary()?;
        if !self.eat(")") {
            return Err(self.error_at("\")\" is expected"));
        }
        if operation == Operation::Matches {
            let Some(Kind::Text(expression)) = &argument.kind else {
                return Err(self.error_at("matches() takes a string literal"));
            };
            route::check_regex(expression).map_err(|error| self.error_at(&error))?;
        }
        self.checked_call(operation, vec![subject, argument])
    }

    /// Parses an attribute, followed by the header name in brackets for a header map.
    fn parse_operand(&mut self, name: &str) -> Result<wire::Expression, String> {
        if let Some(known) = OPERANDS.iter().find(|(path, _)| *path == name) {
            return Ok(operand(known.1, String::new()));
        }
        let header = HEADERS.iter().find_map(|(prefix, known)| {
            let rest = name.strip_prefix(prefix)?;
            (rest.is_empty() || rest.starts_with('.')).then_some((rest, *known))
        });
        let (rest, known) =
            header.ok_or_else(|| self.error_at(&format!("{name:?} is not known")))?;
        if let Some(short) = rest.strip_prefix('.') {
            return Ok(operand(known, short.to_ascii_lowercase()));
        }
        if !self.eat("[") {
            return Err(self.error_at(&format!("{name} needs a name in brackets")));
        }
        self.skip_space();
        let key = self.parse_string()?;
        match self.eat("]") {
            true => Ok(operand(known, key.to_ascii_lowercase())),
            false => Err(self.error_at("\"]\" is expected")),
        }
    }

    fn parse_string(&mut self) -> Result<String, String> {
        let mut characters = self.rest().char_indices();
        let quote = characters.next().map(|(_, quote)| quote);
        let quote = quote.filter(|quote| matches!(quote, '"' | '\''));
        let quote = quote.ok_or_else(|| self.error_at("a quoted string is expected"))?;
        let mut text = String::new();
        while let Some((offset, character)) = characters.next() {
            match character {
                end if end == quote => {
                    self.pos += offset + 1;
                    return Ok(text);
                }
                '\\' => match characters.next() {
                    Some((_, 'n')) => text.push('\n'),
                    Some((_, 't')) => text.push('\t'),
                    Some((_, escaped @ ('\\' | '"' | '\''))) => text.push(escaped),
                    _ => return Err(self.error_at("unsupported escape sequence")),
                },
                other => text.push(other),
            }
        }
        Err(self.error_at("unterminated string"))
    }

    fn parse_number(&mut self) -> Result<wire::Expression, String> {
        let is_part = |c: char| c.is_ascii_digit() || matches!(c, '.' | '-');
        let length = self
            .rest()
            .find(|c| !is_part(c))
            .unwrap_or(self.rest().len());
        let text = &self.rest()[..length];
        let number = text.parse::<f64>().ok().filter(|number| number.is_finite());
        let number = number.ok_or_else(|| self.error_at(&format!("{text:?} is not a number")))?;
        self.pos += length;
        Ok(kind(Kind::Number(number)))
    }

    fn identifier(&mut self) -> String {
        self.skip_space();
        let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_');
        let length = self
            .rest()
            .find(|c| !is_part(c))
            .unwrap_or(self.rest().len());
        let ident = self.rest()[..length].to_owned();
        self.pos += length;
        ident
    }

    fn eat(&mut self, token: &str) -> bool {
        self.skip_space();
        let found = self.rest().starts_with(token);
        if found {
            self.pos += token.len();
        }
        found
    }

    fn skip_space(&mut self) {
        let rest = self.rest();
        self.pos += rest.len() - rest.trim_start().len();
    }

    fn rest(&self) -> &str {
        &self.text[self.pos..]
    }

    fn error_at(&self, message: &str) -> String {
        format!("at character {}: {message}", self.pos + 1)
    }
}

fn excerpt(text: &str) -> &str {
    let end = text
        .char_indices()
        .nth(20)
        .map_or(text.len(), |(offset, _)| offset);
    &text[..end]
}

fn kind(kind: Kind) -> wire::Expression {
    wire::Expression { kind: Some(kind) }
}

fn call(operation: Operation, arguments: Vec<wire::Expression>) -> wire::Expression {
    kind(Kind::Call(wire::Call {
        operation: operation.into(),
        arguments,
    }))
}

fn operand(known: Known, key: String) -> wire::Expression {
    kind(Kind::Operand(wire::Operand {
        known: known.into(),
        key,
    }))
}

/// Formats an expression for assertions, fully parenthesized.
#[cfg(test)]
pub(super) fn describe(expression: &wire::Expression) -> String {
    match &expression.kind {
        Some(Kind::Operand(operand)) => {
            let key = Some(&operand.key).filter(|key| !key.is_empty());
            let key = key.map_or_else(String::new, |key| format!("[{key}]"));
            format!("{}{key}", operand.known().as_str_name())
        }
        Some(Kind::Text(text)) => format!("{text:?}"),
        Some(Kind::Number(number)) => number.to_string(),
        Some(Kind::Truth(truth)) => truth.to_string(),
        Some(Kind::Call(call)) => {
            let arguments: Vec<_> = call.arguments.iter().map(describe).collect();
            format!(
                "{}({})",
                call.operation().as_str_name(),
                arguments.join(", ")
            )
        }
        None => "?".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    #[test]
    fn supported_expressions_are_parsed() {
        let check = |text: &str, expected: &str| {
            let expr = parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(describe(&expr), expected, "{text}");
        };
        check("response.code >= 400", "AT_LEAST(RESPONSE_CODE, 400)");
        check(
            "response.code>=500 || request.method != 'GET' && !connection.mtls",
            "OR(AT_LEAST(RESPONSE_CODE, 500), AND(UNEQUAL(REQUEST_METHOD, \"GET\"), NOT(CONNECTION_MTLS)))",
        );
        check(
            "!(request.path.startsWith(\"/healthz\"))",
            "NOT(STARTS_WITH(REQUEST_PATH, \"/healthz\"))",
        );
        check(
            "request.headers['X-User'] == \"a\\\"b\" && request.headers[\"x\"].matches('^a+$')",
            "AND(EQUAL(ANY_REQUEST_HEADER[x-user], \"a\\\"b\"), MATCHES(ANY_REQUEST_HEADER[x], \"^a+$\"))",
        );
        check(
            "has(request.headers.cookie)",
            "HAS(ANY_REQUEST_HEADER[cookie])",
        );
        check(
            "'cookie' in request.headers",
            "HAS(ANY_REQUEST_HEADER[cookie])",
        );
        check(
            "request.host.contains('shop')",
            "CONTAINS(REQUEST_AUTHORITY, \"shop\")",
        );
        check(
            "response.code in [200, 201]",
            "ONE_OF(RESPONSE_CODE, 200, 201)",
        );
        check("'x-a' in response.headers", "HAS(ANY_RESPONSE_HEADER[x-a])");
        check("string(destination.port)", "TO_TEXT(ASKED_PORT)");
        check(" true ", "true");
        check("1.5 < request.size", "LESS(1.5, REQUEST_SIZE)");
    }

    #[test]
    fn unsupported_expressions_are_reported_with_their_position() {
        let check = |text: &str, expected: &str| {
            let error = parse(text).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        };
        check("", "at character 1: unexpected \"\"");
        check("response.code + 1 > 2", "unexpected \"+ 1 > 2\"");
        check(
            "xds.cluster_name == 'a'",
            "\"xds.cluster_name\" is not known",
        );
        check("request.headers == 'a'", "needs a name in brackets");
        check("(true", "\")\" is expected");
        check("request.path == 'a", "unterminated string");
        check("request.path.matches('(')", "at character");
        check("request.path.size() > 1", "is not known");
        check("response.code in 5", "after \"in\"");
        check(&"(".repeat(40), "is nested deeper than 10");
        check(&"a".repeat(5000), "is longer than 4096");
        check("response.code = 5", "unexpected \"= 5\"");
        check("response.code == '5'", "expected a number, found a string");
        check("!request.path", "expected a boolean, found a string");
        check(
            "response.code in [1, '2']",
            "expected a number, found a string",
        );
        let not_a_filter = filter("response.code").expect_err("a number");
        assert_eq!(not_a_filter, "evaluates to a number, not a boolean");
    }

    #[test]
    fn a_waypoint_can_decode_the_most_deeply_nested_expression() {
        let mut text = "request.path == 'a'".to_owned();
        for _ in 1..MAX_DEPTH {
            text = format!("string({text} && true || false) == 'a'");
        }
        assert!(parse(&format!("!({text})")).is_err());
        let change = wire::MetricOverride {
            tags: [("t".to_owned(), parse(&text).expect("deep"))].into(),
            ..wire::MetricOverride::default()
        };
        let service = wire::Service {
            telemetry: Some(wire::Telemetry {
                metrics: vec![change],
                ..wire::Telemetry::default()
            }),
            ..wire::Service::default()
        };
        assert_eq!(
            wire::Service::decode(&*service.encode_to_vec()),
            Ok(service)
        );
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in any::<String>()) {
            let _ = parse(&text);
        }

        #[test]
        fn arbitrary_token_sequences_never_panic(tokens in prop::collection::vec(prop::sample::select(vec![
            "request.path", ".matches", "(", ")", "'a'", "!", "&&", "||", "==", "in", "[", "]", "1", "has", "é", ".", "request.headers",
        ]), 0..20)) {
            let _ = parse(&tokens.join(" "));
            let _ = parse(&tokens.concat());
        }
    }
}
