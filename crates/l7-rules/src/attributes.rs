// SPDX-License-Identifier: Apache-2.0
//! The values of Envoy's attributes, for plugins, Telemetry expressions and access logs. No I/O.
//!
//! The proxy describes a request or TCP connection as a [`Stream`], which answers for each [`Attribute`].

mod certificate;
mod expression;
mod facts;
mod stream;
mod subject;
mod value;

use ::attributes::Attribute;

pub use self::certificate::{Certificate, TlsSession};
pub use self::expression::Expression;
pub use self::facts::{
    Backend, Connection, Headers, Peer, Progress, Properties, Route, Upstream, UpstreamSocket,
};
pub use self::stream::{Stream, version_name};
pub use self::value::Value;

/// Has the attributes of one request, connection or plugin context.
pub trait Source {
    /// The part of an attribute's value at `keys`. `None` if it is not set, or not yet.
    fn get(&self, attribute: Attribute, keys: &[&str]) -> Option<Value>;
}
