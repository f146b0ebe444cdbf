// SPDX-License-Identifier: Apache-2.0
//! Parser for a subset of CEL (Common Expression Language).
//!
//! ```text
//! or = and ("||" and)*            and = comparison ("&&" comparison)*
//! comparison = unary (("==" | "!=" | "<" | "<=" | ">" | ">=" | "in") unary)?
//! unary = "!" unary | "(" or ")" | "[" unary,* "]" | literal | has(operand) | string(or) | duration(string)
//!       | operand ("." method "(" unary ")")?
//! ```
//!
//! Anything else is rejected with an error that names it: arithmetic, conditionals, macros, and unsupported attributes.

use proto::waypoint as wire;
use proto::waypoint::Operation;
use proto::waypoint::expression::Kind;

use crate::{Type, operand, operand_path, re2, resolve};

/// Validates the pattern of `matches`.
pub type RegexCheck = fn(&str) -> Result<(), String>;

/// The maximum length of an expression.
const MAX_LEN: usize = 4096;
/// The maximum nesting of parentheses and negations. Each level may produce four calls and each call two messages, and
/// protobuf decoders have a recursion limit of 100.
const MAX_DEPTH: usize = 10;

/// Parses a boolean expression.
///
/// # Errors
/// Describes what is invalid, and its position.
pub fn filter(text: &str, check_regex: RegexCheck) -> Result<wire::Expression, String> {
    let expr = parse(text, check_regex)?;
    match ExprType::of(&expr) {
        ExprType::Bool | ExprType::Any => Ok(expr),
        other => Err(format!("evaluates to {}, not a boolean", other.as_str())),
    }
}

/// Parses an expression of any type.
///
/// # Errors
/// Describes what is invalid, and its position.
pub fn parse(text: &str, check_regex: RegexCheck) -> Result<wire::Expression, String> {
    if text.len() > MAX_LEN {
        return Err(format!("is longer than {MAX_LEN} characters"));
    }
    let mut parser = Parser {
        text,
        pos: 0,
        depth: 0,
        check_regex,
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
    check_regex: RegexCheck,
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

/// The type of an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExprType {
    String,
    /// Also a time or a duration, in nanoseconds.
    Number,
    Bool,
    /// Known only when it is evaluated.
    Any,
}

impl ExprType {
    fn of(expression: &wire::Expression) -> Self {
        match &expression.kind {
            Some(Kind::Text(_)) | None => Self::String,
            Some(Kind::Number(_)) => Self::Number,
            Some(Kind::Truth(_)) => Self::Bool,
            Some(Kind::Operand(operand)) => {
                match resolve(&operand_path(operand)).map(|(found, _)| found.value_type) {
                    Some(Type::String | Type::Headers) => Self::String,
                    Some(Type::Integer | Type::Time | Type::Duration) => Self::Number,
                    Some(Type::Bool) => Self::Bool,
                    Some(Type::Structured) | None => Self::Any,
                }
            }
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
            Self::Any => "any value",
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
            // `'name' in attribute` looks for a key of a map, or an item of a list.
            let Some(Kind::Text(name)) = &left.kind else {
                return Err(self.error_at("a list is expected after \"in\""));
            };
            let mut path = self.parse_path()?;
            let container = self.operand(&path).ok().filter(|_| path.len() > 1);
            if let Some(container) = container.filter(|found| ExprType::of(found) == ExprType::Any)
            {
                return Ok(call(Operation::IsIn, vec![left, container]));
            }
            path.push(name.clone());
            return Ok(call(Operation::Has, vec![self.operand(&path)?]));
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
            .find(|actual| *actual != expected && ![*actual, expected].contains(&ExprType::Any));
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
            return self.expect(")").map(|()| inner);
        }
        match self.rest().chars().next() {
            Some('"' | '\'') => self.parse_string().map(|text| kind(Kind::Text(text))),
            Some('0'..='9' | '-') => self.parse_number(),
            _ => self.parse_named(),
        }
    }

    fn parse_named(&mut self) -> Result<wire::Expression, String> {
        let mut path = self.parse_path()?;
        if !self.eat("(") {
            return match &*path.join(".") {
                "true" => Ok(kind(Kind::Truth(true))),
                "false" => Ok(kind(Kind::Truth(false))),
                _ => self.operand(&path),
            };
        }

        let function = path.pop().unwrap_or_default();
        let result = match (&*function, &*path) {
            ("has", []) => {
                let path = self.parse_path()?;
                call(Operation::Has, vec![self.operand(&path)?])
            }
            ("string", []) => call(Operation::ToText, vec![self.parse_or()?]),
            ("duration", []) => self.parse_duration()?,
            _ => self.parse_method(&path, &function)?,
        };
        self.expect(")")?;
        Ok(result)
    }

    fn parse_method(&mut self, subject: &[String], name: &str) -> Result<wire::Expression, String> {
        let method = METHODS.iter().find(|(known, _)| *known == name);
        let (_, operation) =
            *method.ok_or_else(|| self.error_at(&format!("the function {name:?} is not known")))?;
        let subject = self.operand(subject)?;

        let mut argument = self.parse_unary()?;
        if operation == Operation::Matches {
            let Some(Kind::Text(pattern)) = &mut argument.kind else {
                return Err(self.error_at("matches() takes a string literal"));
            };
            if let Err(error) = (self.check_regex)(pattern) {
                *pattern = re2::rewrite(pattern);
                (self.check_regex)(pattern).map_err(|_| self.error_at(&error))?;
            }
        }
        self.checked_call(operation, vec![subject, argument])
    }

    fn parse_duration(&mut self) -> Result<wire::Expression, String> {
        const NANOSECONDS: [(&str, f64); 6] = [
            ("ns", 1.0),
            ("us", 1e3),
            ("ms", 1e6),
            ("s", 1e9),
            ("m", 6e10),
            ("h", 3.6e12),
        ];
        self.skip_space();
        let text = self.parse_string()?;
        let parsed = NANOSECONDS.iter().find_map(|(unit, factor)| {
            Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * factor)
        });
        let parsed = parsed.filter(|number| number.is_finite());
        Ok(kind(Kind::Number(parsed.ok_or_else(|| {
            self.error_at("a number with one unit is expected")
        })?)))
    }

    /// Parses names that are joined with dots, or quoted in brackets.
    fn parse_path(&mut self) -> Result<Vec<String>, String> {
        let mut path = vec![self.identifier()?];
        loop {
            if self.eat(".") {
                path.push(self.identifier()?);
            } else if self.eat("[") {
                self.skip_space();
                let is_index = self
                    .rest()
                    .starts_with(|first: char| first.is_ascii_digit());
                path.push(if is_index {
                    self.identifier()?
                } else {
                    self.parse_string()?
                });
                self.expect("]")?;
            } else {
                return Ok(path);
            }
        }
    }

    fn operand(&self, path: &[String]) -> Result<wire::Expression, String> {
        let path = Vec::from_iter(path.iter().map(String::as_str));
        let (found, keys) = resolve(&path)
            .ok_or_else(|| self.error_at(&format!("{:?} is not known", path.join("."))))?;
        let encoded = match (found.value_type, keys) {
            (Type::Headers | Type::Structured, []) => {
                return Err(self.error_at(&format!("{} needs a name in brackets", found.name)));
            }
            (Type::Headers, [name]) => operand::encode(found.name, &[&name.to_ascii_lowercase()]),
            _ => operand::encode(found.name, keys),
        };
        Ok(kind(Kind::Operand(encoded)))
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        if self.eat(token) {
            return Ok(());
        }
        Err(self.error_at(&format!("{token:?} is expected")))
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

    fn identifier(&mut self) -> Result<String, String> {
        self.skip_space();
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let length = self
            .rest()
            .find(|c| !is_part(c))
            .unwrap_or(self.rest().len());
        if length == 0 {
            return Err(self.error_at(&format!("unexpected {:?}", excerpt(self.rest()))));
        }
        let ident = self.rest()[..length].to_owned();
        self.pos += length;
        Ok(ident)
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

/// Formats an expression for assertions, fully parenthesized.
pub fn describe(expression: &wire::Expression) -> String {
    match &expression.kind {
        Some(Kind::Operand(operand)) if !operand.path.is_empty() => operand.path.join("/"),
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
mod tests;
