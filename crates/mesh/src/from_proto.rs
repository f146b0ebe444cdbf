// SPDX-License-Identifier: Apache-2.0
//! Validates protobuf messages and converts them to a [`Workload`], [`Service`] or [`Policy`]. Errors name the object
//! and the field.
//!
//! An unknown enum value could affect routing or security, so the resource is rejected. The exceptions are a service's
//! visibility and a workload's type, which fall back to the default as the API specifies. An unparsable value in a
//! policy match does not reject the policy; it is kept and marked as unparsable.

pub(crate) mod network_policies;
mod policy;
mod service;
mod workload;

use std::fmt;
use std::net::IpAddr;

use proto::workload as wire;

use crate::address::{
    GatewayAddress, GatewayDestination, NamespacedHostname, NetworkAddress, Ports,
};

pub(crate) use policy::policy;
pub(crate) use service::service;
pub(crate) use workload::workload;

/// Why a resource was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{object}: {field} {reason}")]
pub struct ConvertError {
    /// The kind and name of the resource.
    pub object: String,
    pub field: String,
    pub reason: String,
}

impl ConvertError {
    pub(crate) fn new(
        object: impl Into<String>,
        field: impl Into<String>,
        reason: impl Into<String>,
    ) -> Self {
        Self {
            object: object.into(),
            field: field.into(),
            reason: reason.into(),
        }
    }
}

/// An error in one field, not yet associated with an object.
#[derive(Debug)]
struct FieldError {
    field: String,
    reason: String,
}

impl FieldError {
    fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            reason: reason.into(),
        }
    }

    /// Prefixes the field path with the enclosing field.
    fn within(self, outer: &str) -> Self {
        Self {
            field: format!("{outer}.{}", self.field),
            reason: self.reason,
        }
    }

    fn for_object(self, object: String) -> ConvertError {
        ConvertError::new(object, self.field, self.reason)
    }
}

fn required(field: &str, text: &str) -> Result<(), FieldError> {
    if text.is_empty() {
        return Err(FieldError::new(field, "is empty"));
    }
    Ok(())
}

/// Converts an enum value, or rejects one that this version does not know.
fn parse_enum<E: TryFrom<i32>>(field: &str, value: i32) -> Result<E, FieldError> {
    E::try_from(value).map_err(|_| FieldError::new(field, format!("has the unknown value {value}")))
}

// Field paths are formatted only on error, because there are many fields.

fn port(field: impl fmt::Display, value: u32) -> Result<u16, FieldError> {
    u16::try_from(value)
        .map_err(|_| FieldError::new(field.to_string(), format!("{value} is not a valid port")))
}

fn ip(field: impl fmt::Display, bytes: &[u8]) -> Result<IpAddr, FieldError> {
    parse_ip(bytes).map_err(|reason| FieldError::new(field.to_string(), reason))
}

/// Parses raw address bytes. An IPv4-mapped IPv6 address becomes IPv4.
pub(crate) fn parse_ip(bytes: &[u8]) -> Result<IpAddr, String> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        Ok(IpAddr::from(v4))
    } else if let Ok(v6) = <[u8; 16]>::try_from(bytes) {
        Ok(IpAddr::from(v6).to_canonical())
    } else {
        Err(format!("is {} bytes long, not 4 or 16", bytes.len()))
    }
}

fn gateway(field: &str, gateway: wire::GatewayAddress) -> Result<GatewayAddress, FieldError> {
    use wire::gateway_address::Destination;

    let destination = match gateway.destination {
        Some(Destination::Hostname(host)) => {
            required(&format!("{field}.hostname.hostname"), &host.hostname)?;
            GatewayDestination::Hostname(NamespacedHostname::new(host.namespace, host.hostname))
        }
        Some(Destination::Address(address)) => GatewayDestination::Address(NetworkAddress {
            network: address.network.into(),
            address: ip(format_args!("{field}.address.address"), &address.address)?,
        }),
        None => {
            let field = format!("{field}.destination");
            return Err(FieldError::new(field, "is missing"));
        }
    };
    Ok(GatewayAddress {
        destination,
        hbone_mtls_port: port(
            format_args!("{field}.hbone_mtls_port"),
            gateway.hbone_mtls_port,
        )?,
    })
}

fn ports(field: impl fmt::Display, ports: Vec<wire::Port>) -> Result<Ports, FieldError> {
    ports
        .into_iter()
        .enumerate()
        .map(|(i, p)| {
            Ok((
                port(format_args!("{field}[{i}].service_port"), p.service_port)?,
                port(format_args!("{field}[{i}].target_port"), p.target_port)?,
            ))
        })
        .collect()
}

#[cfg(test)]
pub(crate) mod tests;
