// SPDX-License-Identifier: Apache-2.0
//! Parses the kubeconfig of a remote Secret.
//!
//! The author of the Secret must not be able to run a program in the control plane, or make it send one of its own
//! files to a server. So only the listed fields are accepted. No error quotes a value.

use std::fmt;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use cluster::{Connection, Credentials};
use http::Uri;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;

const CLUSTER_FIELDS: &[&str] = &[
    "server",
    "certificate-authority-data",
    "tls-server-name",
    // Responses are never compressed.
    "disable-compression",
    "extensions",
];
const USER_FIELDS: &[&str] = &[
    "token",
    "client-certificate-data",
    "client-key-data",
    "extensions",
];

/// Whether `server: file:///DIRECTORY` may name a directory of manifests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Directories {
    /// For a control plane that itself reads a directory.
    Allowed,
    Refused,
}

/// Why a kubeconfig is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {cause}")]
pub struct KubeconfigError {
    /// As in `users[0].user.exec`.
    pub field: String,
    pub cause: String,
}

/// The validated current context of a kubeconfig.
#[derive(Clone, PartialEq, Eq)]
pub struct Kubeconfig(pub(crate) Target);

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Target {
    Server(Uri, Box<Credentials>),
    Directory(PathBuf),
}

/// Prints only the server.
impl fmt::Debug for Kubeconfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kubeconfig({})", self.server())
    }
}

impl Kubeconfig {
    /// # Errors
    /// The first field that is invalid or not allowed, also outside the current context.
    pub fn parse(text: &str, directories: Directories) -> Result<Self, KubeconfigError> {
        let document = read_yaml(text)?;
        let root = Field {
            path: String::new(),
            value: &document,
        };
        for entry in root.get("clusters").items() {
            entry.get("cluster").allow_only(CLUSTER_FIELDS)?;
        }
        for entry in root.get("users").items() {
            entry.get("user").allow_only(USER_FIELDS)?;
        }
        let context = root.find("context", &root.get("current-context"))?;
        let cluster = root.find("cluster", &context.get("cluster"))?;
        let server = cluster.get("server");
        if let Some(path) = server.required()?.strip_prefix("file://") {
            return match directories {
                Directories::Refused => {
                    Err(server.error("a directory is allowed only with --source=dir:PATH"))
                }
                Directories::Allowed if path.starts_with('/') => {
                    Ok(Self(Target::Directory(path.into())))
                }
                Directories::Allowed => Err(server.error("the directory is not an absolute path")),
            };
        }
        let url = parse_url(&server)?;
        let roots = cluster.get("certificate-authority-data");
        let mut credentials = Credentials {
            roots: roots.certificates()?,
            server_name: cluster.get("tls-server-name").text()?.map(str::to_owned),
            ..Credentials::default()
        };
        if context.get("user").text()?.is_some() {
            let user = root.find("user", &context.get("user"))?;
            credentials.token = parse_token(&user.get("token"))?;
            credentials.client_certificate = parse_client_certificate(&user)?;
        }
        if url.scheme_str() == Some("http") && credentials != Credentials::default() {
            return Err(server.error("credentials and certificates need an https URL"));
        }
        Ok(Self(Target::Server(url, Box::new(credentials))))
    }

    /// The URL of the API server or the directory.
    pub fn server(&self) -> String {
        match &self.0 {
            Target::Server(url, _) => url.to_string().trim_end_matches('/').to_owned(),
            Target::Directory(path) => format!("file://{}", path.display()),
        }
    }

    /// None for a directory.
    pub fn connection(&self) -> Option<Connection> {
        match &self.0 {
            Target::Server(url, credentials) => Some(Connection::with_credentials(
                url.clone(),
                (**credentials).clone(),
            )),
            Target::Directory(_) => None,
        }
    }
}

fn read_yaml(text: &str) -> Result<Value, KubeconfigError> {
    let error = |cause: String| KubeconfigError {
        field: "kubeconfig".to_owned(),
        cause,
    };
    // The parsers' messages may quote the text, so only the line number is kept.
    if let Err(message) = cluster::check_yaml(text) {
        let place = message.split(':').next().unwrap_or_default();
        return Err(error(format!("is not valid YAML ({place})")));
    }
    let document = serde_saphyr::from_str(text).ok().filter(Value::is_object);
    document.ok_or_else(|| error("is not one YAML mapping with unique keys".to_owned()))
}

fn parse_url(server: &Field<'_>) -> Result<Uri, KubeconfigError> {
    let url = server.required()?.parse::<Uri>().ok();
    let url = url.filter(|url| matches!(url.scheme_str(), Some("https" | "http")));
    let url = url.ok_or_else(|| server.error("is not an https URL"))?;
    let has_user = url
        .authority()
        .is_some_and(|authority| authority.as_str().contains('@'));
    match has_user || url.query().is_some() {
        true => Err(server.error("must not have a user name, a password or a query")),
        false => Ok(url),
    }
}

fn parse_token(field: &Field<'_>) -> Result<Option<String>, KubeconfigError> {
    match field.text()?.map(str::trim) {
        Some(token) if !token.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Err(field.error("has a character that a bearer token cannot have"))
        }
        token => Ok(token.map(str::to_owned)),
    }
}

fn parse_client_certificate(user: &Field<'_>) -> Result<Option<(String, String)>, KubeconfigError> {
    let (chain, key) = (
        user.get("client-certificate-data"),
        user.get("client-key-data"),
    );
    chain.certificates()?;
    match (chain.decoded()?, key.decoded()?) {
        (None, None) => Ok(None),
        (Some(_), None) => Err(key.error("is required with client-certificate-data")),
        (None, Some(_)) => Err(chain.error("is required with client-key-data")),
        (Some(_), Some(pem)) if PrivateKeyDer::from_pem_slice(&pem).is_err() => {
            Err(key.error("has no private key in PEM"))
        }
        (Some(chain), Some(key)) => Ok(Some((BASE64.encode(chain), BASE64.encode(key)))),
    }
}

/// A value of the document and its path. An absent value is null.
struct Field<'d> {
    path: String,
    value: &'d Value,
}

impl<'d> Field<'d> {
    fn get(&self, key: &str) -> Self {
        let separator = if self.path.is_empty() { "" } else { "." };
        Self {
            path: format!("{}{separator}{key}", self.path),
            value: &self.value[key],
        }
    }

    fn items(&self) -> Vec<Self> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        let item = |(index, value)| Self {
            path: format!("{}[{index}]", self.path),
            value,
        };
        items.map(item).collect()
    }

    fn error(&self, cause: &str) -> KubeconfigError {
        KubeconfigError {
            field: self.path.clone(),
            cause: cause.to_owned(),
        }
    }

    fn text(&self) -> Result<Option<&'d str>, KubeconfigError> {
        match self.value {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.as_str()).filter(|text| !text.is_empty())),
            _ => Err(self.error("is not a string")),
        }
    }

    fn required(&self) -> Result<&'d str, KubeconfigError> {
        self.text()?.ok_or_else(|| self.error("is required"))
    }

    fn decoded(&self) -> Result<Option<Vec<u8>>, KubeconfigError> {
        let decode = |text: &str| BASE64.decode(text.split_whitespace().collect::<String>());
        let decoded = self.text()?.map(decode).transpose();
        decoded.map_err(|_| self.error("is not base64"))
    }

    fn certificates(&self) -> Result<Vec<Vec<u8>>, KubeconfigError> {
        let Some(pem) = self.decoded()? else {
            return Ok(Vec::new());
        };
        let all = CertificateDer::pem_slice_iter(&pem).map(|der| der.map(|der| der.to_vec()));
        let all = all.collect::<Result<Vec<_>, _>>().ok();
        all.filter(|all| !all.is_empty())
            .ok_or_else(|| self.error("has no certificate in PEM"))
    }

    /// The cluster, user or context that `reference` names.
    fn find(&self, noun: &str, reference: &Self) -> Result<Self, KubeconfigError> {
        let name = reference.required()?;
        let entries = self.get(&format!("{noun}s")).items();
        let mut named = entries.iter().filter(|entry| entry.value["name"] == name);
        match (named.next(), named.next()) {
            (Some(entry), None) => Ok(entry.get(noun)),
            (None, _) => Err(reference.error(&format!("names no entry of {noun}s"))),
            (_, Some(second)) => Err(second.get("name").error("is not unique")),
        }
    }

    fn allow_only(&self, allowed: &[&str]) -> Result<(), KubeconfigError> {
        let fields = match self.value {
            Value::Object(fields) => fields,
            Value::Null => return Ok(()),
            _ => return Err(self.error("is not a mapping")),
        };
        let is_set = |value: &Value| !(value.is_null() || value == false || value == "");
        let mut others = fields
            .iter()
            .filter(|(key, value)| !allowed.contains(&key.as_str()) && is_set(value));
        let Some((key, _)) = others.next() else {
            return Ok(());
        };
        let cause = match key.as_str() {
            "exec" | "auth-provider" => "credential plugins are not allowed; use token",
            "tokenFile" => "file references are not allowed; use token",
            "certificate-authority" | "client-certificate" | "client-key" => {
                &format!("file references are not allowed; use {key}-data")
            }
            "insecure-skip-tls-verify" => {
                "the server must be verified; use certificate-authority-data"
            }
            "proxy-url" => "proxies are not supported",
            "username" | "password" => "basic authentication is not supported; use token",
            "as" | "as-uid" | "as-groups" | "as-user-extra" => "impersonation is not supported",
            // A misplaced credential can end up as a key, so the key is not quoted.
            _ => return Err(self.error(&format!("has a field other than {}", allowed.join(", ")))),
        };
        Err(self.get(key).error(cause))
    }
}

#[cfg(test)]
mod tests;
