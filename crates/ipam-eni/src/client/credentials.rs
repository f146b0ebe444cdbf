// SPDX-License-Identifier: Apache-2.0
//! AWS credentials from the environment, a web identity token or the instance's role, renewed before they expire.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use http::Method;
use http::header::CONTENT_TYPE;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::Mutex;

use super::{Cause, Endpoint, Metadata, xml};

pub(super) const FORM: &str = "application/x-www-form-urlencoded; charset=utf-8";

/// How long before their expiry credentials are renewed.
const RENEWAL_MARGIN: Duration = Duration::from_secs(5 * 60);

const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// An access key. `Debug` prints nothing of it.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}

/// Where credentials come from.
#[derive(Debug, Clone)]
pub enum CredentialSource {
    Static(Credentials),
    /// STS's AssumeRoleWithWebIdentity, as with IAM roles for service accounts.
    WebIdentity {
        sts: Endpoint,
        role_arn: String,
        session_name: String,
        /// Read for each renewal, because the kubelet rotates it.
        token_file: PathBuf,
    },
    InstanceRole(Metadata),
}

impl CredentialSource {
    /// Chooses a source from the variables of the AWS SDKs, in their order.
    ///
    /// # Errors
    /// A source is configured in part, or is not supported. Using the next one would act as another identity.
    pub fn from_environment(
        variables: &BTreeMap<String, String>,
        sts: Endpoint,
        metadata: Metadata,
    ) -> Result<Self, String> {
        let get = |name: &str| variables.get(name).filter(|it| !it.is_empty()).cloned();
        let pair = |first: &str, second: &str| match (get(first), get(second)) {
            (Some(first), Some(second)) => Ok(Some((first, second))),
            (None, None) => Ok(None),
            _ => Err(format!("set both {first} and {second}, or neither")),
        };
        if let Some((id, secret)) = pair("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")? {
            return Ok(Self::Static(Credentials {
                access_key_id: id,
                secret_access_key: secret,
                session_token: get("AWS_SESSION_TOKEN"),
            }));
        }
        if let Some((role_arn, file)) = pair("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE")? {
            return Ok(Self::WebIdentity {
                sts,
                role_arn,
                session_name: get("AWS_ROLE_SESSION_NAME").unwrap_or("culvert-ipam".into()),
                token_file: file.into(),
            });
        }
        let unsupported = [
            "AWS_PROFILE",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        ];
        match unsupported.iter().find(|name| get(name).is_some()) {
            Some(name) => Err(format!(
                "{name} is not supported: use an access key, a web identity token or the instance's role"
            )),
            None => Ok(Self::InstanceRole(metadata)),
        }
    }
}

struct Temporary {
    credentials: Credentials,
    expiry: SystemTime,
}

pub(super) struct CredentialCache {
    source: CredentialSource,
    /// Locked during a renewal, so that concurrent calls share it.
    current: Mutex<Option<Temporary>>,
}

impl CredentialCache {
    pub(super) fn new(source: CredentialSource) -> Self {
        Self {
            source,
            current: Mutex::new(None),
        }
    }

    /// Valid credentials. After a failed renewal, the previous ones are used until they expire.
    pub(super) async fn get(&self) -> Result<Credentials, Cause> {
        let mut current = self.current.lock().await;
        let valid_for = |margin| {
            let valid = current.as_ref();
            let valid = valid.filter(|it| it.expiry > SystemTime::now() + margin);
            valid.map(|it| it.credentials.clone())
        };
        if let Some(credentials) = valid_for(RENEWAL_MARGIN) {
            return Ok(credentials);
        }
        let renewed = match &self.source {
            CredentialSource::Static(credentials) => return Ok(credentials.clone()),
            CredentialSource::WebIdentity {
                sts,
                role_arn,
                session_name,
                token_file,
            } => assume_role(sts, role_arn, session_name, token_file).await,
            CredentialSource::InstanceRole(metadata) => instance_role(metadata).await,
        };
        match renewed {
            Ok(renewed) => Ok(current.insert(renewed).credentials.clone()),
            Err(error) => {
                tracing::warn!(error, "failed to renew the AWS credentials");
                valid_for(Duration::ZERO).ok_or(Cause::Credentials(error))
            }
        }
    }

    /// Drops credentials that the service rejected.
    pub(super) async fn invalidate(&self) {
        *self.current.lock().await = None;
    }
}

async fn assume_role(
    sts: &Endpoint,
    role_arn: &str,
    session_name: &str,
    token_file: &Path,
) -> Result<Temporary, String> {
    const ACTION: &str = "AssumeRoleWithWebIdentity";
    let token = tokio::fs::read_to_string(token_file).await;
    let token = token.map_err(|error| format!("reading {}: {error}", token_file.display()))?;
    let body = form_urlencoded::Serializer::new(String::new())
        .append_pair("Action", ACTION)
        .append_pair("Version", "2011-06-15")
        .append_pair("RoleArn", role_arn)
        .append_pair("RoleSessionName", session_name)
        .append_pair("WebIdentityToken", token.trim())
        .finish();
    let request = sts.request(Method::POST, "/").header(CONTENT_TYPE, FORM);
    let response = sts.send(request, body, MAX_RESPONSE_BYTES).await;
    let read = |root: xml::Element<'_>| {
        let found = root.find("AssumeRoleWithWebIdentityResult/Credentials");
        temporary("SessionToken", |name| Some(found?.text(name).to_owned()))
    };
    let result = response.and_then(|it| xml::read_response(&it, Some(token.trim()), read));
    result.map_err(|cause| cause.of(ACTION).to_string())
}

async fn instance_role(metadata: &Metadata) -> Result<Temporary, String> {
    let text = metadata.role_credentials().await;
    let text = text.map_err(|error| error.to_string())?;
    // A parser's error could quote the document.
    let document: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let result = temporary("Token", |name| Some(document[name].as_str()?.to_owned()));
    result.map_err(|cause| cause.of("the instance's role").to_string())
}

fn temporary(token: &str, field: impl Fn(&str) -> Option<String>) -> Result<Temporary, Cause> {
    let invalid = |name: &str| Cause::InvalidResponse(format!("{name} is missing or malformed"));
    let field = |name| {
        let value = field(name).filter(|value| !value.is_empty());
        value.ok_or_else(|| invalid(name))
    };
    let expiry = OffsetDateTime::parse(&field("Expiration")?, &Rfc3339);
    Ok(Temporary {
        credentials: Credentials {
            access_key_id: field("AccessKeyId")?,
            secret_access_key: field("SecretAccessKey")?,
            session_token: Some(field(token)?),
        },
        expiry: expiry.map_err(|_| invalid("Expiration"))?.into(),
    })
}
