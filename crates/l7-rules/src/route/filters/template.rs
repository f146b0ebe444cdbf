// SPDX-License-Identifier: Apache-2.0
//! Header value templates. Expands Envoy-style variables, already parsed by the control plane, for each request.

use http::{HeaderName, HeaderValue, header};
use proto::waypoint::header_template::part::Kind;
use proto::waypoint::header_template::{self, Variable};
use spiffe::SpiffeId;

use crate::route::{DownstreamInfo, PseudoHeader, RouteRequest};

/// A template can repeat a client's header many times. A header whose value exceeds this length is omitted.
const MAX_VALUE_LEN: usize = 16 << 10;

#[derive(Debug, Clone)]
pub(super) struct Template(Box<[Part]>);

#[derive(Debug, Clone)]
enum Part {
    Text(Box<str>),
    Header(HeaderName),
    Pseudo(PseudoHeader),
    Variable(Variable),
}

impl Template {
    /// Returns `None` if a part is unsupported.
    pub(super) fn compile(parts: &[header_template::Part]) -> Option<Self> {
        let part = |part: &header_template::Part| {
            Some(match part.kind.as_ref()? {
                Kind::Text(text) => Part::Text(text.as_str().into()),
                Kind::Variable(number) => Part::Variable(Variable::try_from(*number).ok()?),
                Kind::RequestHeader(name) if name == header::HOST.as_str() => {
                    Part::Pseudo(PseudoHeader::Authority)
                }
                Kind::RequestHeader(name) => match PseudoHeader::parse(name) {
                    Some(pseudo) => Part::Pseudo(pseudo),
                    None => Part::Header(name.parse().ok()?),
                },
            })
        };
        parts.iter().map(part).collect::<Option<_>>().map(Self)
    }

    /// Returns `None` if the value is empty, too long or not a valid header value. Also if a variable needs the
    /// client's connection and there is none, as in the synthetic requests of `/debug/explain`.
    pub(super) fn expand(&self, request: &RouteRequest<'_>) -> Option<HeaderValue> {
        let mut value = Vec::new();
        for part in &self.0 {
            match part {
                Part::Text(text) => value.extend(text.as_bytes()),
                Part::Pseudo(pseudo) => value.extend(pseudo.value(request).as_bytes()),
                Part::Header(name) => {
                    let header_values = request.headers.get_all(name).iter();
                    let header_values: Vec<_> = header_values.map(HeaderValue::as_bytes).collect();
                    value.extend(header_values.join(&b','));
                }
                Part::Variable(variable) => {
                    value.extend(variable_value(*variable, request.downstream?).as_bytes())
                }
            }
            if value.len() > MAX_VALUE_LEN {
                return None;
            }
        }
        HeaderValue::from_bytes(value.trim_ascii())
            .ok()
            .filter(|value| !value.is_empty())
    }
}

/// As in Envoy, `remote` is the client's address. `local` is the address that the client dialled, such as a Service's
/// VIP, not the waypoint's own.
fn variable_value(variable: Variable, downstream: DownstreamInfo<'_>) -> String {
    let DownstreamInfo {
        mut remote,
        local,
        identity,
        version,
    } = downstream;
    remote.set_ip(remote.ip().to_canonical());
    match variable {
        Variable::DownstreamRemoteAddress => remote.to_string(),
        Variable::DownstreamRemoteAddressWithoutPort => remote.ip().to_string(),
        Variable::DownstreamRemotePort => remote.port().to_string(),
        Variable::DownstreamLocalAddress => local.to_string(),
        Variable::DownstreamLocalAddressWithoutPort => local.ip().to_string(),
        Variable::DownstreamLocalPort => local.port().to_string(),
        Variable::DownstreamPeerUriSan => identity.map_or("", SpiffeId::as_str).to_owned(),
        Variable::Protocol if version == http::Version::HTTP_2 => "HTTP/2".to_owned(),
        Variable::Protocol => format!("{version:?}"),
    }
}
