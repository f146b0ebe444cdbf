// SPDX-License-Identifier: Apache-2.0
//! Model of a network gateway: a Gateway of class `istio-remote` or `istio-east-west`, for multi-network HBONE.

use std::net::IpAddr;

use crate::input::istio::endpoint::is_hostname;
use crate::object::{Problem, annotation, is_service_account, label};
use crate::status::ENDPOINT_SELECTION;
use crate::wellknown;

/// The entry point to a network for clients on other networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkGateway {
    /// The network behind the gateway.
    pub network: String,
    /// Its addresses, at least one.
    pub addresses: Vec<GatewayHost>,
    /// Its HBONE port.
    pub port: u16,
    /// The service account that it runs as, in the Gateway's namespace.
    pub service_account: String,
    /// Whether it is a remote or an east-west gateway.
    pub role: GatewayRole,
    /// The linked cluster behind a remote gateway, if it names one.
    pub cluster: Option<String>,
    /// Whether it relays to the endpoint that a client names. Istio's picks any.
    pub selects_endpoints: bool,
}

/// One address of a network gateway.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GatewayHost {
    /// An IP address.
    Ip(IpAddr),
    /// A hostname that clients resolve.
    Hostname(String),
}

impl std::fmt::Display for GatewayHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Hostname(host) => f.write_str(host),
        }
    }
}

/// The role of a network gateway, from its class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GatewayRole {
    /// `istio-remote`: describes a gateway that runs elsewhere. Workloads on its network refer to it as their gateway.
    Remote,
    /// `istio-east-west`: accepts traffic from other networks. Workloads of this cluster do not refer to it.
    EastWest,
}

impl GatewayRole {
    pub(crate) fn from_class(class: &str) -> Option<Self> {
        match class {
            wellknown::REMOTE_CLASS => Some(Self::Remote),
            wellknown::EAST_WEST_CLASS => Some(Self::EastWest),
            _ => None,
        }
    }
}

/// Returns `None` if the Gateway has another class, is invalid or has no address yet.
pub(super) fn parse(
    gateway: &kinds::Gateway,
    problems: &mut Vec<Problem>,
) -> Option<NetworkGateway> {
    let meta = &gateway.metadata;
    let role = GatewayRole::from_class(&gateway.spec.gateway_class_name)?;
    let network = label(meta, wellknown::NETWORK).filter(|network| !network.is_empty());
    let Some(network) = network else {
        problems.push(Problem::new(
            format!("metadata.labels[{}]", wellknown::NETWORK),
            "is missing: it must name the network behind the gateway",
        ));
        return None;
    };
    // As in Istio, the TLS mode of a remote gateway is ignored.
    let terminates = |listener: &kinds::Listener| {
        let mode = listener.tls.as_ref().and_then(|tls| tls.mode.as_deref());
        listener.protocol == "HBONE"
            && (role == GatewayRole::Remote || mode.is_none_or(|mode| mode == "Terminate"))
    };
    let port = gateway
        .spec
        .listeners
        .iter()
        .filter(|listener| terminates(listener))
        .filter_map(|listener| u16::try_from(listener.port).ok())
        // Culvert's east-west gateway serves only the standard port.
        .min_by_key(|port| role == GatewayRole::EastWest && *port != 15008)
        .filter(|port| *port != 0);
    let Some(port) = port else {
        problems.push(Problem::new(
            "spec.listeners",
            "has no listener of protocol HBONE that terminates TLS: clients cannot use this gateway",
        ));
        return None;
    };
    let addresses = parse_addresses(gateway, role);
    if addresses.is_empty() {
        // An east-west gateway may still be assigned an address; a remote one never is.
        if role == GatewayRole::Remote {
            problems.push(Problem::new(
                "spec.addresses",
                "has no address: a remote gateway requires one",
            ));
        }
        return None;
    }
    let name = meta.name.as_deref().unwrap_or_default();
    let default_account = match role {
        GatewayRole::Remote => format!("{name}-{}", gateway.spec.gateway_class_name),
        GatewayRole::EastWest => name.to_owned(),
    };
    let service_account = annotation(meta, wellknown::GATEWAY_SERVICE_ACCOUNT)
        .filter(|account| !account.is_empty())
        .map_or(default_account, str::to_owned);
    let field = format!(
        "metadata.annotations[{}]",
        wellknown::GATEWAY_SERVICE_ACCOUNT
    );
    let mut conditions = gateway.status.iter().flat_map(|status| &status.conditions);
    is_service_account(&service_account, &field, "the gateway", problems).then(|| NetworkGateway {
        network: network.to_owned(),
        addresses,
        port,
        service_account,
        role,
        cluster: label(meta, wellknown::CLUSTER).map(str::to_owned),
        selects_endpoints: conditions
            .any(|found| found.type_ == ENDPOINT_SELECTION && found.status == "True"),
    })
}

/// The addresses in the status. A remote gateway, which no local controller manages, falls back to those in its spec.
fn parse_addresses(gateway: &kinds::Gateway, role: GatewayRole) -> Vec<GatewayHost> {
    let assigned = gateway.status.as_ref().map(|status| &*status.addresses);
    let assigned = assigned.unwrap_or_default();
    let listed = match role {
        GatewayRole::Remote if assigned.is_empty() => &*gateway.spec.addresses,
        _ => assigned,
    };
    let mut hosts = Vec::new();
    for address in listed {
        let host = match address.address_type.as_deref() {
            Some("Hostname") => is_hostname(&address.value)
                .then(|| GatewayHost::Hostname(address.value.to_ascii_lowercase())),
            // The Gateway API's default type.
            Some("IPAddress") | None => address.value.parse().ok().map(GatewayHost::Ip),
            Some(_) => None,
        };
        hosts.extend(host.filter(|host| !hosts.contains(host)));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn describe(object: Value) -> Result<String, String> {
        let gateway: kinds::Gateway = serde_json::from_value(object).expect("a gateway");
        let mut problems = Vec::new();
        let parsed = parse(&gateway, &mut problems);
        let reported: Vec<_> = problems.iter().map(|p| p.field.clone()).collect();
        let gateway = parsed.ok_or_else(|| reported.join(","))?;
        assert!(reported.is_empty(), "{reported:?}");
        let addresses: Vec<_> = gateway.addresses.iter().map(ToString::to_string).collect();
        let addresses = addresses.join(",");
        let NetworkGateway {
            network,
            port,
            service_account,
            ..
        } = gateway;
        Ok(format!(
            "{network} at {addresses} port {port} as {service_account}"
        ))
    }

    fn remote(change: impl FnOnce(&mut Value)) -> Value {
        let mut gateway = json!({
            "metadata": {"name": "to-2", "namespace": "istio-system",
                         "labels": {"topology.istio.io/network": "net2"}},
            "spec": {"gatewayClassName": "istio-remote",
                     "addresses": [{"type": "IPAddress", "value": "192.0.2.1"}],
                     "listeners": [{"name": "x", "port": 15008, "protocol": "HBONE"}]},
        });
        change(&mut gateway);
        gateway
    }

    #[track_caller]
    fn check(change: impl FnOnce(&mut Value), expected: Result<&str, &str>) {
        let actual = describe(remote(change));
        assert_eq!(actual.as_deref().map_err(String::as_str), expected);
    }

    #[test]
    fn remote_gateway_address_comes_from_status_then_spec() {
        let from_spec = "net2 at 192.0.2.1 port 15008 as to-2-istio-remote";
        check(|_| {}, Ok(from_spec));
        let assigned = json!({"addresses": [
            {"type": "Hostname", "value": "GW.example.com"}, {"type": "IPAddress", "value": "2001:db8::1"}]});
        let expected = "net2 at gw.example.com,2001:db8::1 port 15008 as to-2-istio-remote";
        check(|g| g["status"] = assigned, Ok(expected));
        check(
            |g| g["spec"]["addresses"][0]["type"] = Value::Null,
            Ok(from_spec),
        );
        check(
            |g| g["spec"]["addresses"] = json!([]),
            Err("spec.addresses"),
        );
        let unknown_type = json!([{"type": "other.example.com/x", "value": "192.0.2.1"}]);
        check(
            |g| g["spec"]["addresses"] = unknown_type,
            Err("spec.addresses"),
        );
        let no_host = json!([{"type": "Hostname", "value": "gw#1"}]);
        check(|g| g["spec"]["addresses"] = no_host, Err("spec.addresses"));
    }

    #[test]
    fn an_east_west_gateway_waits_for_its_address() {
        let east_west = |g: &mut Value| g["spec"]["gatewayClassName"] = "istio-east-west".into();
        check(east_west, Err(""));
        let ready = |g: &mut Value| {
            east_west(g);
            g["status"] = json!({"addresses": [{"type": "IPAddress", "value": "192.0.2.7"}]});
        };
        check(ready, Ok("net2 at 192.0.2.7 port 15008 as to-2"));
    }

    #[test]
    fn annotation_overrides_the_service_account() {
        let annotations = json!({"gateway.istio.io/service-account": "eastwest"});
        let expected = "net2 at 192.0.2.1 port 15008 as eastwest";
        check(|g| g["metadata"]["annotations"] = annotations, Ok(expected));
        let key = "gateway.istio.io/service-account";
        let field = "metadata.annotations[gateway.istio.io/service-account]";
        check(
            |g| g["metadata"]["annotations"] = json!({key: "East/West"}),
            Err(field),
        );
    }

    #[test]
    fn network_label_and_hbone_listener_are_required() {
        let label = "metadata.labels[topology.istio.io/network]";
        check(|g| g["metadata"]["labels"] = json!({}), Err(label));
        let listeners =
            |listener: Value| move |g: &mut Value| g["spec"]["listeners"] = json!([listener]);
        let tls = json!({"name": "x", "port": 15443, "protocol": "TLS"});
        check(listeners(tls), Err("spec.listeners"));
        let passthrough = json!({"name": "x", "port": 15008, "protocol": "HBONE", "tls": {"mode": "Passthrough"}});
        check(
            listeners(passthrough),
            Ok("net2 at 192.0.2.1 port 15008 as to-2-istio-remote"),
        );
        let custom_port =
            json!({"name": "x", "port": 15009, "protocol": "HBONE", "tls": {"mode": "Terminate"}});
        let expected = "net2 at 192.0.2.1 port 15009 as to-2-istio-remote";
        check(listeners(custom_port), Ok(expected));
    }

    #[test]
    fn other_classes_are_not_network_gateways() {
        check(
            |g| g["spec"]["gatewayClassName"] = "istio-waypoint".into(),
            Err(""),
        );
    }
}
