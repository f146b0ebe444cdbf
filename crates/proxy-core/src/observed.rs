// SPDX-License-Identifier: Apache-2.0
//! What both proxies share of `/debug/traffic`.

use std::net::IpAddr;
use std::time::Instant;

use admin_api::observed::{Call, PERIOD, Traffic};
use http::StatusCode;
use mesh::Store;
use mesh::access_history::WINDOW_MINUTES;
use ops::admin::{AdminRequest, AdminResponse, json, text};
use spiffe::SpiffeId;

// The current minute of a history may have only just begun.
const _: () = assert!(PERIOD.as_secs() == (WINDOW_MINUTES - 1) * 60);

/// The handler of the page. Create it when the proxy starts. `observe` takes the namespace.
pub fn page(
    observe: impl Fn(&str) -> Traffic + Send + Sync,
) -> impl Fn(AdminRequest) -> AdminResponse + Send + Sync {
    let started = Instant::now();
    move |request| match request.query_value("namespace") {
        Some(namespace) => json(&Traffic {
            uptime_seconds: started.elapsed().as_secs(),
            ..observe(namespace)
        }),
        None => text(
            StatusCode::BAD_REQUEST,
            "usage: /debug/traffic?namespace=NAMESPACE\n",
        ),
    }
}

/// The client of a connection.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    pub identity: Option<&'a SpiffeId>,
    pub network: &'a str,
    pub ip: IpAddr,
}

impl Client<'_> {
    /// Its connection to a port. A plaintext client has the name of its workload, which outlasts its address.
    pub fn call(self, store: &Store, port: u16) -> Call {
        let plaintext_client = || match store.workload_by_ip(self.network, self.ip) {
            Some(client) => format!("{}/{}", client.namespace, client.workload_name),
            None => self.ip.to_string(),
        };
        Call {
            identity: self.identity.map(ToString::to_string),
            plaintext_client: self.identity.is_none().then(plaintext_client),
            port,
            ..Call::default()
        }
    }
}
