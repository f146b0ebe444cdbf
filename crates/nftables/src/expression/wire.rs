// SPDX-License-Identifier: Apache-2.0
//! Expressions as netlink attributes: their encoding, and their comparison with a dump.

use netlink_bindings::utils::{
    chop_header, finalize_nested_header, push_header, push_nested_header,
};

const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Expression {
    pub(crate) name: &'static str,
    pub(super) attributes: Vec<Attribute>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Attribute {
    kind: u16,
    value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Value {
    /// In network byte order on the wire.
    Number(u32),
    Bytes(Vec<u8>),
    Text(String),
    Nested(Vec<Attribute>),
}

/// Whether the kernel's dump of a rule matches these expressions. The kernel adds attributes with defaults, so only
/// those that we set are compared.
pub(crate) fn matches_dump(exprs: &[Expression], dumped: &[u8]) -> bool {
    let mut position = 0;
    for expression in exprs {
        let Some((_, element)) = chop_header(dumped, &mut position) else {
            return false;
        };
        if !expression.is_in(element) {
            return false;
        }
    }
    chop_header(dumped, &mut position).is_none()
}

impl Expression {
    /// Appends the attributes of one list element.
    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        text(NFTA_EXPR_NAME, self.name).encode(buffer);
        let data = push_nested_header(buffer, NFTA_EXPR_DATA);
        for attribute in &self.attributes {
            attribute.encode(buffer);
        }
        finalize_nested_header(buffer, data);
    }

    fn is_in(&self, element: &[u8]) -> bool {
        text(NFTA_EXPR_NAME, self.name).is_in(element)
            && (self.attributes.is_empty()
                || nested(NFTA_EXPR_DATA, self.attributes.clone()).is_in(element))
    }
}

impl Attribute {
    fn encode(&self, buffer: &mut Vec<u8>) {
        let bytes: &[u8] = match &self.value {
            Value::Nested(attributes) => {
                let start = push_nested_header(buffer, self.kind);
                for attribute in attributes {
                    attribute.encode(buffer);
                }
                finalize_nested_header(buffer, start);
                return;
            }
            Value::Number(number) => &number.to_be_bytes(),
            Value::Bytes(bytes) => bytes,
            Value::Text(text) => {
                push_header(buffer, self.kind, (text.len() + 1) as u16);
                buffer.extend(text.as_bytes());
                buffer.push(0);
                return;
            }
        };
        push_header(buffer, self.kind, bytes.len() as u16);
        buffer.extend(bytes);
    }

    fn is_in(&self, attributes: &[u8]) -> bool {
        let mut position = 0;
        while let Some((header, actual)) = chop_header(attributes, &mut position) {
            if header.r#type == self.kind {
                return match &self.value {
                    Value::Number(number) => actual == number.to_be_bytes(),
                    Value::Bytes(bytes) => actual == bytes,
                    Value::Text(text) => actual.strip_suffix(&[0]) == Some(text.as_bytes()),
                    Value::Nested(expected) => {
                        expected.iter().all(|attribute| attribute.is_in(actual))
                    }
                };
            }
        }
        false
    }
}

pub(super) fn expression<const N: usize>(
    name: &'static str,
    attributes: [Attribute; N],
) -> Expression {
    Expression {
        name,
        attributes: attributes.into(),
    }
}

pub(super) fn number(kind: u16, number: u32) -> Attribute {
    Attribute {
        kind,
        value: Value::Number(number),
    }
}

pub(super) fn text(kind: u16, text: &str) -> Attribute {
    Attribute {
        kind,
        value: Value::Text(text.to_owned()),
    }
}

pub(super) fn nested(kind: u16, attributes: Vec<Attribute>) -> Attribute {
    Attribute {
        kind,
        value: Value::Nested(attributes),
    }
}

pub(super) fn bytes(kind: u16, bytes: Vec<u8>) -> Attribute {
    Attribute {
        kind,
        value: Value::Bytes(bytes),
    }
}

pub(super) fn data(kind: u16, value: Vec<u8>) -> Attribute {
    nested(kind, vec![bytes(NFTA_DATA_VALUE, value)])
}
