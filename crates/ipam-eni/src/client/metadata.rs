// SPDX-License-Identifier: Apache-2.0
//! The instance metadata service, with session tokens (IMDSv2). It never falls back to IMDSv1.

use http::{Method, request};

use super::{Cause, Endpoint, Error};

const MAX_RESPONSE_BYTES: usize = 64 << 10;
const TOKEN_PATH: &str = "/latest/api/token";

/// A client of the instance metadata service.
#[derive(Debug, Clone)]
pub struct Metadata(pub Endpoint);

/// The instance that this process runs on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    pub id: String,
    pub instance_type: String,
    pub availability_zone: String,
    pub vpc_id: String,
    /// The subnet of the primary interface.
    pub subnet_id: String,
}

/// A session token. Sessions are rare, so none is reused.
struct Session<'a> {
    metadata: &'a Metadata,
    token: String,
}

impl Metadata {
    /// Describes this instance.
    ///
    /// # Errors
    /// The service is unreachable, or lacks a value.
    pub async fn instance(&self) -> Result<Instance, Error> {
        let session = self.session().await?;
        let interface = format!("network/interfaces/macs/{}", session.get("mac").await?);
        Ok(Instance {
            id: session.get("instance-id").await?,
            instance_type: session.get("instance-type").await?,
            availability_zone: session.get("placement/availability-zone").await?,
            vpc_id: session.get(&format!("{interface}/vpc-id")).await?,
            subnet_id: session.get(&format!("{interface}/subnet-id")).await?,
        })
    }

    /// The region of this instance.
    ///
    /// # Errors
    /// The service is unreachable, or lacks the value.
    pub async fn region(&self) -> Result<String, Error> {
        self.session().await?.get("placement/region").await
    }

    /// The JSON document with the credentials of the instance's role.
    pub(super) async fn role_credentials(&self) -> Result<String, Error> {
        const ROLES: &str = "iam/security-credentials/";
        let session = self.session().await?;
        let roles = session.get(ROLES).await?;
        let role = roles.lines().next().unwrap_or_default();
        session.get(&format!("{ROLES}{role}")).await
    }

    async fn session(&self) -> Result<Session<'_>, Error> {
        let request = self.0.request(Method::PUT, TOKEN_PATH);
        let request = request
            .header("x-aws-ec2-metadata-token-ttl-seconds", "300")
            .header(http::header::CONTENT_LENGTH, "0");
        Ok(Session {
            metadata: self,
            token: self.send(request, TOKEN_PATH).await?,
        })
    }

    async fn send(&self, request: request::Builder, path: &str) -> Result<String, Error> {
        let response = self.0.send(request, String::new(), MAX_RESPONSE_BYTES);
        let cause = match response.await {
            Err(cause) => cause,
            Ok(response) if !response.status().is_success() => {
                Cause::InvalidResponse(format!("HTTP {}", response.status()))
            }
            Ok(response) => match response.body().trim() {
                "" => Cause::InvalidResponse("it is empty".into()),
                text => return Ok(text.to_owned()),
            },
        };
        Err(cause.of(&format!("instance metadata {path}")))
    }
}

impl Session<'_> {
    async fn get(&self, key: &str) -> Result<String, Error> {
        let path = format!("/latest/meta-data/{key}");
        let request = self.metadata.0.request(Method::GET, &path);
        let request = request.header("x-aws-ec2-metadata-token", &self.token);
        self.metadata.send(request, &path).await
    }
}
