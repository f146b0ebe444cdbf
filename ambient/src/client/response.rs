// SPDX-License-Identifier: Apache-2.0
//! Reads the responses of admin ports into the types of `admin_api`. An error names the program, the route and the field.

use admin_api::istiod::ca::CaReport;
use admin_api::istiod::clusters::{ClusterStatus, Probe};
use admin_api::istiod::resources::GatewayResources;
use admin_api::mesh::Mesh;
use admin_api::{dry_run, explain, ipam, istiod, preflight, tap, test_app, waypoint, ztunnel};
use ipam_core::node::PoolUsage;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::admin::{self, AdminRequest, Error};
use crate::json::{FieldError, Verbatim, parse};

const UNREADABLE: &str = "cannot read the response of";

/// The JSON that a program of the mesh responds with.
pub(crate) trait Response: Sized + Send {
    const PROGRAM: &str;

    fn from_json(json: &Value) -> Result<Self, FieldError>;

    /// `target` says where the JSON came from.
    fn read(json: &Value, target: impl FnOnce() -> String) -> Result<Self, Error> {
        Self::from_json(json).map_err(|error| Error {
            target: target(),
            cause: format!("{UNREADABLE} {}: {error}", Self::PROGRAM),
        })
    }
}

/// Whether a program responded, but not with the expected type.
pub(crate) fn is_unreadable(error: &Error) -> bool {
    error.cause.starts_with(UNREADABLE)
}

/// Sends a request to `address` (HOST:PORT) and reads the response.
pub(crate) fn query<T: Response>(address: &str, request: AdminRequest<'_>) -> Result<T, Error> {
    let (AdminRequest::Get(path) | AdminRequest::Post(path, _)) = request;
    T::read(&admin::query(address, request)?, || {
        format!("http://{address}{path}")
    })
}

macro_rules! responses {
    ($program:literal: $($response:ty),*) => {$(
        impl Response for $response {
            const PROGRAM: &str = $program;

            fn from_json(json: &Value) -> Result<Self, FieldError> {
                parse(json)
            }
        }
    )*};
}

responses!("ztunnel": Mesh, ztunnel::State, ztunnel::Explanation, ztunnel::ClusterPaths, dry_run::Report<dry_run::ZtunnelResult>);
responses!("waypoint": waypoint::State, dry_run::Report<dry_run::WaypointResult>);
responses!("istiod-lite": istiod::Problems, istiod::BlockingPolicies, istiod::Linkerd, istiod::Streams, CaReport, GatewayResources);
responses!("istiod-lite": Vec<ClusterStatus>, Probe, dry_run::Translation<Value, Value>);
responses!("ztunnel": Vec<ztunnel::ExternalHost>);
responses!("the proxy": explain::Report, admin_api::observed::Traffic);
responses!("redirect": preflight::Report, test_app::CallResult);
responses!("ipam": ipam::Health<PoolUsage>);

impl Response for tap::Event {
    const PROGRAM: &str = "the proxy";

    fn from_json(json: &Value) -> Result<Self, FieldError> {
        // An error in a flattened struct has no path, unless that struct is read on its own.
        parse(json).map_err(|error| parse::<tap::Peers>(json).err().unwrap_or(error))
    }
}

impl<T: Response> Response for Verbatim<T> {
    const PROGRAM: &str = T::PROGRAM;

    fn from_json(json: &Value) -> Result<Self, FieldError> {
        Ok(Self {
            value: T::from_json(json)?,
            json: json.clone(),
        })
    }
}

/// Both parts of a proxy's `/config_dump`.
#[derive(Debug, Default)]
pub(crate) struct ConfigDump<S = ztunnel::State, M = Mesh> {
    pub(crate) state: S,
    pub(crate) mesh: M,
}

impl<S: Response, M: DeserializeOwned + Send> Response for ConfigDump<S, M> {
    const PROGRAM: &str = S::PROGRAM;

    fn from_json(json: &Value) -> Result<Self, FieldError> {
        Ok(Self {
            state: S::from_json(json)?,
            mesh: parse(json)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read<T: Response>(json: &Value) -> Result<T, String> {
        T::read(json, || "http://a:1/page".to_owned()).map_err(|error| error.to_string())
    }

    #[test]
    fn an_error_names_the_program_the_route_and_the_field() {
        let dump = json!({"workloads": [{}, {"waypoint": {"destination": 7}}]});
        assert_eq!(
            read::<ConfigDump>(&dump).unwrap_err(),
            "http://a:1/page: cannot read the response of ztunnel: workloads[1].waypoint.destination: \
             invalid type: integer `7`, expected a string"
        );
    }

    #[test]
    fn an_error_names_the_field_of_an_events_peer() {
        let error = read::<tap::Event>(&json!({"client": {"pod": 7}})).unwrap_err();
        assert!(error.contains(": client.pod: invalid type"), "{error}");
    }

    #[test]
    fn the_forms_of_istios_ztunnel_are_read() {
        let dump = json!({
            "config": {"xdsOnDemand": true, "adminAddr": {"Localhost": [true, 15000]}, "socks5Addr": null},
            "workloads": {"/10.0.0.1": {"name": "web", "waypoint": null, "workloadName": null}},
            "policies": {"a/b": {"rules": [[[{"principals": [{"Presence": []}], "destinationPorts": [80]}]]]}},
            "workloadState": {"uid": {"state": "Up", "info": {"name": "web"}}},
        });
        let dump: ConfigDump = read(&dump).unwrap();

        assert!(dump.state.is_on_demand());
        assert_eq!(dump.mesh.workloads[0].name, "web");
        assert_eq!(dump.mesh.policies[0].rules[0][0][0].len(), 2);
    }
}
