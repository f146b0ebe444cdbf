// SPDX-License-Identifier: Apache-2.0
//! Evaluates CEL expressions: access log filters, metric tags, and those of plugins.
//!
//! As in CEL, an error (a missing header, a string compared with a number) propagates, unless another operand of an AND
//! or OR decides the result. A filter that evaluates to an error does not match.

use std::cmp::Ordering;

use ::attributes::{Attribute, Type};
use http::HeaderName;
use proto::waypoint::expression::Kind;
use proto::waypoint::{self as wire, Operation};

use super::{Source, Value};
use crate::pattern::{self, Pattern};

/// Maximum nesting depth of calls.
const MAX_DEPTH: usize = 64;

/// A compiled CEL expression.
#[derive(Debug)]
pub enum Expression {
    Operand(Attribute, Box<[String]>),
    Text(Box<str>),
    Number(f64),
    Bool(bool),
    Matches(Box<Self>, Pattern),
    Call(Operation, Box<[Self]>),
}

impl Expression {
    /// # Errors
    /// Describes the invalid or unsupported part.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::compile(&::attributes::cel::parse(text, pattern::check_syntax)?)
    }

    /// Parses a plugin's expression. Also returns about how much memory it takes.
    ///
    /// # Errors
    /// Describes the invalid or unsupported part.
    pub fn parse_measured(text: &str) -> Result<(Self, usize), String> {
        let (parsed, pattern_bytes) = pattern::measure(|| Self::parse(text));
        Ok((parsed?, pattern_bytes + text.len() * size_of::<Self>()))
    }

    /// The value at a path.
    ///
    /// # Errors
    /// If it is no attribute.
    pub(crate) fn operand(path: &[&str]) -> Result<Self, String> {
        let (found, keys) = ::attributes::resolve(path)
            .ok_or_else(|| format!("unknown attribute {:?}", path.join(".")))?;
        if let (Type::Headers, [name]) = (found.value_type, keys)
            && name.trim_start_matches(':').parse::<HeaderName>().is_err()
        {
            return Err(format!("{name:?} is not a valid header name"));
        }
        Ok(Self::Operand(
            found.attribute,
            keys.iter().map(|key| (*key).to_owned()).collect(),
        ))
    }

    /// # Errors
    /// Describes the invalid or unsupported part.
    pub(crate) fn compile(wire: &wire::Expression) -> Result<Self, String> {
        Self::compile_nested(wire, 0)
    }

    fn compile_nested(wire: &wire::Expression, depth: usize) -> Result<Self, String> {
        if depth > MAX_DEPTH {
            return Err(format!("expression is nested deeper than {MAX_DEPTH}"));
        }
        Ok(match &wire.kind {
            None => return Err("an expression of an unknown kind".into()),
            Some(Kind::Text(text)) => Self::Text(text.as_str().into()),
            Some(Kind::Number(number)) => Self::Number(*number),
            Some(Kind::Truth(flag)) => Self::Bool(*flag),
            Some(Kind::Operand(operand)) => Self::operand(&::attributes::operand_path(operand))?,
            Some(Kind::Call(call)) => {
                let arguments = call
                    .arguments
                    .iter()
                    .map(|argument| Self::compile_nested(argument, depth + 1));
                let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
                Self::compile_call(call.operation, arguments)?
            }
        })
    }

    fn compile_call(operation: i32, mut arguments: Vec<Self>) -> Result<Self, String> {
        let op = Operation::try_from(operation).ok();
        let op = op.filter(|op| *op != Operation::NoneOfThese);
        let op = op.ok_or_else(|| format!("unknown operation {operation}"))?;
        let arity_ok = match op {
            Operation::Not | Operation::Has | Operation::ToText => arguments.len() == 1,
            Operation::And | Operation::Or | Operation::OneOf => !arguments.is_empty(),
            _ => arguments.len() == 2,
        };
        if !arity_ok {
            let (count, name) = (arguments.len(), op.as_str_name());
            return Err(format!("{name} does not take {count} arguments"));
        }
        if op != Operation::Matches {
            return Ok(Self::Call(op, arguments.into()));
        }
        let pattern = match arguments.pop() {
            // CEL's `matches` searches anywhere in the string, but a `Pattern` must match all of it.
            Some(Self::Text(text)) => Pattern::new(&format!("(?s:.*)(?:{text})(?s:.*)")),
            _ => return Err("MATCHES requires a string literal as its pattern".into()),
        };
        let pattern = pattern.map_err(|error| error.to_string())?;
        let subject = arguments.pop().ok_or("MATCHES has no subject")?;
        Ok(Self::Matches(Box::new(subject), pattern))
    }

    /// Adds the request and response headers that the expression reads to `needed`.
    pub(crate) fn collect_headers(&self, needed: &mut [Vec<HeaderName>; 2]) {
        match self {
            Self::Operand(
                attribute @ (Attribute::RequestHeaders | Attribute::ResponseHeaders),
                names,
            ) => {
                let index = usize::from(*attribute == Attribute::ResponseHeaders);
                needed[index].extend(names.iter().filter_map(|name| name.parse().ok()));
            }
            Self::Operand(Attribute::RequestReferer, _) => needed[0].push(http::header::REFERER),
            Self::Operand(Attribute::RequestSize, _) => {
                needed[0].push(http::header::CONTENT_LENGTH)
            }
            Self::Matches(subject, _) => subject.collect_headers(needed),
            Self::Call(_, arguments) => arguments
                .iter()
                .for_each(|argument| argument.collect_headers(needed)),
            Self::Operand(..) | Self::Text(_) | Self::Number(_) | Self::Bool(_) => {}
        }
    }

    /// Whether the expression evaluates to true.
    pub(crate) fn is_true(&self, attrs: &dyn Source) -> bool {
        self.eval(attrs) == Some(Value::Bool(true))
    }

    fn eval_bool(&self, attrs: &dyn Source) -> Option<bool> {
        match self.eval(attrs)? {
            Value::Bool(flag) => Some(flag),
            _ => None,
        }
    }

    /// `None` if the result is an error.
    pub fn eval(&self, attrs: &dyn Source) -> Option<Value> {
        match self {
            Self::Operand(attribute, keys) => {
                attrs.get(*attribute, &Vec::from_iter(keys.iter().map(String::as_str)))
            }
            Self::Text(text) => Some(Value::text(&**text)),
            Self::Number(number) => Some(Value::Number(*number)),
            Self::Bool(flag) => Some(Value::Bool(*flag)),
            Self::Matches(subject, pattern) => match subject.eval(attrs)? {
                Value::Text(text) => pattern.try_match(&text).ok().map(Value::Bool),
                _ => None,
            },
            Self::Call(Operation::ToText, arguments) => {
                Some(Value::text(arguments.first()?.eval(attrs)?.to_text()))
            }
            Self::Call(operation, arguments) => {
                eval_call(*operation, arguments, attrs).map(Value::Bool)
            }
        }
    }
}

fn eval_call(operation: Operation, arguments: &[Expression], attrs: &dyn Source) -> Option<bool> {
    let short_circuit = |decisive: bool| {
        let mut all_valid = true;
        for argument in arguments {
            match argument.eval_bool(attrs) {
                Some(flag) if flag == decisive => return Some(decisive),
                Some(_) => {}
                None => all_valid = false,
            }
        }
        all_valid.then_some(!decisive)
    };
    let (first, rest) = arguments.split_first()?;
    match operation {
        Operation::And => return short_circuit(false),
        Operation::Or => return short_circuit(true),
        Operation::Not => return first.eval_bool(attrs).map(|flag| !flag),
        Operation::Has => return Some(first.eval(attrs).is_some()),
        _ => {}
    }
    let first = first.eval(attrs)?;
    if operation == Operation::OneOf {
        let values = rest.iter().map(|argument| argument.eval(attrs));
        return Some(
            values
                .flatten()
                .any(|value| order(&first, &value) == Some(Ordering::Equal)),
        );
    }
    let second = rest.first()?.eval(attrs)?;
    match (operation, &first, &second) {
        (Operation::StartsWith, Value::Text(a), Value::Text(b)) => Some(a.starts_with(b)),
        (Operation::EndsWith, Value::Text(a), Value::Text(b)) => Some(a.ends_with(b)),
        (Operation::Contains, Value::Text(a), Value::Text(b)) => {
            Some(memchr::memmem::find(a, b).is_some())
        }
        (Operation::IsIn, item, Value::List(items)) => Some(items.contains(item)),
        (Operation::IsIn, Value::Text(key), Value::Map(pairs)) => {
            Some(pairs.iter().any(|(other, _)| other == key))
        }
        _ => compare(operation, order(&first, &second)?),
    }
}

/// `None` if the types differ.
fn order(first: &Value, second: &Value) -> Option<Ordering> {
    match (first, second) {
        (Value::Text(a), Value::Text(b)) => Some(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        _ => first.as_number()?.partial_cmp(&second.as_number()?),
    }
}

fn compare(operation: Operation, order: Ordering) -> Option<bool> {
    Some(match operation {
        Operation::Equal => order.is_eq(),
        Operation::Unequal => order.is_ne(),
        Operation::Less => order.is_lt(),
        Operation::AtMost => order.is_le(),
        Operation::Greater => order.is_gt(),
        Operation::AtLeast => order.is_ge(),
        _ => return None,
    })
}
