// SPDX-License-Identifier: Apache-2.0
//! Parses the provider `rateLimit`, a Culvert extension: a server of Envoy's rate limit protocol.

use std::time::Duration;

use proto::waypoint as wire;
use serde_json::{Map, Value};

use super::{parse_backend, reject_unknown, take_bool, take_string, take_timeout};
use crate::input::route::values;

const DEFAULT_DOMAIN: &str = "culvert";

/// Envoy's 20 ms is too short for a call that first opens a tunnel.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) fn parse(
    name: &str,
    mut raw: Map<String, Value>,
) -> Result<wire::RateLimitServer, String> {
    let service = raw.remove("service");
    let backend = parse_backend(service.as_ref(), raw.remove("port").as_ref())?;
    let domain = take_string(&mut raw, "domain")?.filter(|domain| !domain.is_empty());
    let timeout = take_timeout(&mut raw)?.unwrap_or(DEFAULT_TIMEOUT);
    let fail_open = take_bool(&mut raw, "failOpen")?;
    reject_unknown(&raw)?;

    Ok(wire::RateLimitServer {
        name: name.to_owned(),
        namespace: backend.namespace,
        hostname: backend.hostname,
        port: backend.port.into(),
        domain: domain.unwrap_or_else(|| DEFAULT_DOMAIN.to_owned()),
        timeout: Some(values::proto_duration(timeout)),
        fail_open,
    })
}
