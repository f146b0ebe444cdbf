// SPDX-License-Identifier: Apache-2.0
//! Clients for EC2, STS and the instance metadata service. No endpoint has a default here: the caller names each.

mod credentials;
mod ec2;
mod metadata;
mod query;
mod rate_limit;
mod transport;
mod xml;

pub use credentials::{CredentialSource, Credentials};
pub use ec2::{Ec2, NewInterface};
pub use metadata::{Instance, Metadata};
pub use query::ClientConfig;
pub use transport::Endpoint;

/// A failed call. Its text never contains a credential.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{operation}: {cause}")]
pub struct Error {
    /// The API action, or the metadata path.
    pub operation: String,
    pub cause: Cause,
}

/// Why a call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Cause {
    /// The request may or may not have been carried out.
    #[error("no response from {endpoint}: {reason}")]
    Transport { endpoint: String, reason: String },
    #[error("{code} (HTTP {status}): {message}")]
    Service {
        status: u16,
        code: String,
        message: String,
    },
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    #[error("invalid response: {0}")]
    InvalidResponse(String),
    #[error("no AWS credentials: {0}")]
    Credentials(String),
}

impl Cause {
    fn of(self, operation: &str) -> Error {
        Error {
            operation: operation.to_owned(),
            cause: self,
        }
    }

    /// The service's error code; empty for other failures.
    fn code(&self) -> &str {
        match self {
            Self::Service { code, .. } => code,
            _ => "",
        }
    }
}

impl Error {
    /// Whether the subnet has no free /28.
    pub(crate) fn is_out_of_prefixes(&self) -> bool {
        self.cause.code() == "InsufficientCidrBlocks"
            || self.is_invalid_parameter("sufficient free Ipv4 addresses or prefixes")
    }

    /// Whether another interface has the device index.
    pub(crate) fn is_index_conflict(&self) -> bool {
        self.is_invalid_parameter("interface attached at device")
    }

    fn is_invalid_parameter(&self, text: &str) -> bool {
        matches!(&self.cause, Cause::Service { code, message, .. }
            if code == "InvalidParameterValue" && message.contains(text))
    }
}
