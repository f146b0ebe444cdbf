// SPDX-License-Identifier: Apache-2.0
//! `ambient cluster link` and `unlink`, like `istioctl create-remote-secret`.
//!
//! An old token is revoked only after the remote Secret has the new one, and a run that was interrupted can be repeated.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use multicluster::{CLUSTER_ANNOTATION, SECRET_LABEL};
use serde_json::{Value, json};

use super::objects::{
    self, Endpoint, ISTIOD_READER, READER, REMOTE_UID_ANNOTATION, TOKEN_OWNER_LABEL,
};
use super::{DISABLED, LocalArgs};
use crate::client::admin::Error;
use crate::client::kubectl::{self, Cluster};
use crate::kubernetes::Object;
use crate::output::{CommandResult, Output, note};

/// How long the token controller may take to fill a Secret.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(60);
const TOKEN_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The owner of the tokens for `--print`, which does not know the local cluster.
const PRINTED: &str = "printed";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("remote_cluster").required(true).multiple(true)
    .args(["remote_context", "remote_kubeconfig"]))]
pub(crate) struct LinkArgs {
    #[command(flatten)]
    remote: RemoteArgs,
    /// The remote cluster's name; defaults to the CLUSTER_ID of its control plane
    #[arg(long, value_parser = cluster_name)]
    name: Option<String>,
    /// The remote API server, as the control plane's pods reach it; defaults to the link's last --server, else the kubeconfig's
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// The name to verify in the remote API server's certificate
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// A PEM file with the CA of the remote API server's certificate, if that is not the cluster's own CA, as behind a proxy
    #[arg(long, value_name = "FILE", value_parser = read_certificate_authority)]
    certificate_authority: Option<String>,
    /// The reader's service account in the remote cluster; defaults to the link's last one, else culvert-reader
    #[arg(long, value_name = "NAME", value_parser = kubectl::name)]
    service_account: Option<String>,
    /// This cluster runs Istio's control plane, which must also read the remote cluster's Secrets and ConfigMaps. The account defaults to culvert-reader-istiod
    #[arg(long)]
    for_istiod: bool,
    /// Create a new token, and revoke the old one
    #[arg(long)]
    rotate: bool,
    /// Print the Secret, with its token, instead of writing it to this cluster
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    local: LocalArgs,
}

#[derive(Debug, Args)]
pub(crate) struct UnlinkArgs {
    /// The remote cluster's name
    #[arg(value_parser = cluster_name)]
    name: String,
    #[command(flatten)]
    remote: RemoteArgs,
    #[command(flatten)]
    local: LocalArgs,
}

#[derive(Debug, Args)]
struct RemoteArgs {
    /// The kubeconfig context of the remote cluster
    #[arg(long, value_name = "NAME")]
    remote_context: Option<String>,
    /// The kubeconfig of the remote cluster; defaults to this cluster's
    #[arg(long, value_name = "FILE")]
    remote_kubeconfig: Option<PathBuf>,
    /// The namespace of the remote control plane and of the reader; defaults to --system-namespace
    #[arg(long, value_name = "NAMESPACE", value_parser = kubectl::name)]
    remote_system_namespace: Option<String>,
}

impl RemoteArgs {
    fn secrets(&self, local: &LocalArgs) -> Secrets {
        let namespace = self.remote_system_namespace.as_ref();
        Secrets {
            cluster: (local.cluster).other(
                self.remote_kubeconfig.as_deref(),
                self.remote_context.as_deref(),
            ),
            namespace: namespace.unwrap_or(&local.system_namespace).clone(),
        }
    }
}

fn read_certificate_authority(path: &str) -> Result<String, String> {
    let pem = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    Ok(objects::certificate_authority(&pem)?)
}

fn cluster_name(text: &str) -> Result<String, String> {
    multicluster::check_cluster_name(text).map(|()| text.to_owned())
}

/// The Secrets of a cluster's control plane namespace.
struct Secrets {
    cluster: Cluster,
    namespace: String,
}

impl Secrets {
    fn local(args: &LocalArgs) -> Self {
        Self {
            cluster: args.cluster.clone(),
            namespace: args.system_namespace.clone(),
        }
    }

    /// Identifies the cluster whatever its contexts are called: the UID of its namespace `kube-system`.
    fn cluster_uid(&self) -> Result<String, Error> {
        let path = "/api/v1/namespaces/kube-system";
        let uid = self.cluster.get::<Object>(path)?.metadata.uid;
        kubectl::name(&uid).map_err(|cause| failure(path, format!("invalid UID: {cause}")))
    }

    fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.namespace)
    }

    fn find(&self, name: &str) -> Result<Option<Object>, Error> {
        self.cluster.find(&self.path(), name)
    }

    /// Returns NAMESPACE/NAME.
    fn delete(&self, secret: &Object) -> Result<String, Error> {
        let name = &secret.metadata.name;
        self.cluster.delete(&format!("{}/{name}", self.path()))?;
        Ok(format!("{}/{name}", self.namespace))
    }

    /// The name of a link to the cluster with this UID, other than `cluster`.
    fn other_link(&self, cluster: &str, uid: &str) -> Result<Option<String>, Error> {
        let path = format!("{}?labelSelector={SECRET_LABEL}", self.path());
        let links: Vec<Object> = self.cluster.items(&path)?;
        Ok(links.iter().find_map(|Object { metadata, .. }| {
            let is_other = metadata.name != objects::secret_name(cluster);
            let name = metadata.annotation(CLUSTER_ANNOTATION).unwrap_or_default();
            (is_other && metadata.annotation(REMOTE_UID_ANNOTATION) == Some(uid))
                .then(|| name.to_owned())
        }))
    }

    /// The tokens that were created for a cluster, oldest first.
    fn tokens(&self, owner: &str) -> Result<Vec<Object>, Error> {
        let path = format!(
            "{}?labelSelector={TOKEN_OWNER_LABEL}%3D{owner}",
            self.path()
        );
        let mut tokens = self.cluster.items(&path)?;
        tokens.sort_by_key(objects::token_number);
        Ok(tokens)
    }

    /// Applies a token's Secret, and returns it when the token controller has filled it.
    fn fill(&self, token: &Value) -> Result<Object, Error> {
        let deadline = Instant::now() + TOKEN_TIMEOUT;
        let mut current: Object = self.cluster.apply(token)?;
        let name = current.metadata.name.clone();
        while !current.data.contains_key("token") {
            if Instant::now() > deadline {
                return Err(failure(
                    &format!("Secret {}/{name} of the remote cluster", self.namespace),
                    format!(
                        "no token within {TOKEN_TIMEOUT:?}: check that kube-controller-manager runs serviceaccount-token-controller"
                    ),
                ));
            }
            #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
            std::thread::sleep(TOKEN_POLL_INTERVAL);
            current = self.cluster.get(&format!("{}/{name}", self.path()))?;
        }
        Ok(current)
    }
}

fn failure(target: &str, cause: String) -> Error {
    Error {
        target: target.to_owned(),
        cause,
    }
}

/// Whether a remote Secret is known to be for another cluster than the one with this UID.
fn is_for_another_cluster(secret: &Object, uid: &str) -> bool {
    let linked = secret.metadata.annotation(REMOTE_UID_ANNOTATION);
    linked.is_some_and(|linked| linked != uid)
}

pub(super) fn link(args: &LinkArgs) -> CommandResult {
    let (local, remote) = (
        Secrets::local(&args.local),
        args.remote.secrets(&args.local),
    );
    // Check all preconditions before changing anything.
    let uid = remote.cluster_uid()?;
    let cluster = match &args.name {
        Some(name) => name.clone(),
        None => remote_name(&args.local, &remote)?,
    };
    let failed = |cause| failure(&format!("cluster {cluster}"), cause);
    let owner = match args.print {
        true => PRINTED.to_owned(),
        false => check_local(&args.local, (&cluster, &uid))?,
    };
    let mut tokens = remote.tokens(&owner)?;
    let last = tokens.last();
    let flags = Endpoint {
        server: args.server.clone(),
        tls_server_name: args.tls_server_name.clone(),
        certificate_authority: args.certificate_authority.clone(),
    };
    let has_flags = flags != Endpoint::default();
    let flags = flags.or(last.map(Endpoint::of_token).unwrap_or_default());
    let endpoint = (flags.clone()).or(remote.cluster.endpoint()?);
    let host = (endpoint.host())
        .map_err(|cause| failed(format!("invalid API server address: {cause}; set --server")))?;
    if objects::is_loopback(&host) {
        note(format_args!(
            "the remote API server's address is {host}, where a pod reaches only itself: set --server"
        ));
    }

    let last_account = last.and_then(objects::token_account);
    // An account of its own, so that the tokens of other clusters do not get its rights.
    let istiod_account = args.for_istiod.then_some(ISTIOD_READER);
    let account = args
        .service_account
        .as_deref()
        .or(istiod_account)
        .or(last_account)
        .unwrap_or(READER);
    if account == ISTIOD_READER && !args.for_istiod {
        note(format_args!(
            "the link keeps the account {ISTIOD_READER}, which reads all Secrets: \
             if this cluster no longer runs istiod, set --service-account {READER}"
        ));
    }
    let is_for_istiod = args.for_istiod || account == ISTIOD_READER;
    let is_new = args.rotate || last_account != Some(account);
    let number = last
        .map_or(0, objects::token_number)
        .saturating_add(is_new.into());
    (remote.cluster).apply_forced(&objects::reader(&remote.namespace, account))?;
    if args.for_istiod {
        (remote.cluster).apply_forced(&objects::istiod_reader(&remote.namespace, account))?;
    }
    let token = remote.fill(&objects::token(
        (&remote.namespace, account),
        &owner,
        number,
        &flags,
    ))?;
    let secret = objects::remote_secret(&local.namespace, (&cluster, &uid), &endpoint, &token)
        .map_err(failed)?;
    let account = format!("{}/{account}", remote.namespace);
    tokens.retain(|old| old.metadata.name != token.metadata.name);
    if args.print {
        for old in &tokens {
            note(format_args!(
                "when no cluster uses the old token, revoke it in the remote cluster: kubectl delete secret --namespace {} {}",
                remote.namespace, old.metadata.name
            ));
        }
        // JSON is valid YAML, so `kubectl apply` accepts it.
        return Ok((args.local.output.data(&secret), ExitCode::SUCCESS));
    }
    // istiod stops reading a cluster whose Secret is updated, until it restarts.
    if is_for_istiod
        && (is_new || has_flags)
        && let Some(old) = local.find(&objects::secret_name(&cluster))?
    {
        local.delete(&old)?;
    }
    local.cluster.apply_forced(&secret)?;
    let revoked = revoke(&remote, &tokens)?;

    let secret = format!("{}/{}", local.namespace, objects::secret_name(&cluster));
    let server = endpoint.server.unwrap_or_default();
    let text = match args.local.output {
        format @ (Output::Json | Output::Yaml) => format.data(&json!({
            "name": cluster, "secretName": secret, "server": server, "serviceAccount": account,
            "token": format!("{}/{}", remote.namespace, token.metadata.name), "revoked": revoked,
        })),
        Output::Table => format!(
            "cluster {cluster} linked: Secret {secret} reads {server} as {account}\n{}",
            revoked_lines(&revoked)
        ),
    };
    Ok((text, ExitCode::SUCCESS))
}

/// The name that the remote control plane has for its own cluster.
fn remote_name(args: &LocalArgs, remote: &Secrets) -> Result<String, Error> {
    let plane = args.remote_control_plane(remote.cluster.clone(), Some(&remote.namespace));
    let clusters = plane.clusters().map_err(|error| error.to_string());
    let name = clusters.and_then(|clusters| cluster_name(&clusters[0].id));
    name.map_err(|cause| {
        failure(
            "the remote control plane's CLUSTER_ID",
            format!("{cause}; set --name"),
        )
    })
}

/// Refuses a link that cannot work or would replace the link to another cluster. Returns the local cluster's UID.
fn check_local(args: &LocalArgs, (cluster, uid): (&str, &str)) -> Result<String, Error> {
    let failed = |cause: &str| Err(failure(&format!("cluster {cluster}"), cause.to_owned()));
    let local = Secrets::local(args);
    let local_uid = local.cluster_uid()?;
    if local_uid == uid {
        return failed("the local and the remote context are the same cluster");
    }
    // Fails if the mesh's namespace is missing.
    (local.cluster).get::<Object>(&format!("/api/v1/namespaces/{}", local.namespace))?;
    let existing = local.find(&objects::secret_name(cluster))?;
    if existing.is_some_and(|secret| is_for_another_cluster(&secret, uid)) {
        return failed(&format!(
            "another cluster is linked with this name: give each its own CLUSTER_ID, or run `ambient cluster unlink {cluster}` first"
        ));
    }
    if let Some(other) = local.other_link(cluster, uid)? {
        return failed(&format!(
            "it is already linked as {other}: run `ambient cluster unlink {other}` first"
        ));
    }
    // A cluster may be linked before its control plane runs.
    if let Ok(clusters) = args.control_plane().clusters() {
        if clusters[0].id == cluster {
            return failed("the local cluster has this name too: give each its own CLUSTER_ID");
        }
        if clusters[0].multi_cluster == Some(false) {
            note(DISABLED);
        }
    }
    Ok(local_uid)
}

pub(super) fn unlink(args: &UnlinkArgs) -> CommandResult {
    let (local, cluster) = (Secrets::local(&args.local), &args.name);
    let failed = |cause| Err(failure(&format!("cluster {cluster}"), cause));
    let secret_name = objects::secret_name(cluster);
    let secret = local.find(&secret_name)?;
    let remote = args.remote.secrets(&args.local);
    let has_remote =
        args.remote.remote_context.is_some() || args.remote.remote_kubeconfig.is_some();
    let mut tokens = Vec::new();
    if has_remote {
        let uid = remote.cluster_uid()?;
        if (secret.as_ref()).is_some_and(|secret| is_for_another_cluster(secret, &uid)) {
            return failed(
                "the remote context is another cluster, and nothing was deleted".to_owned(),
            );
        }
        if let Some(other) = local.other_link(cluster, &uid)? {
            return failed(format!(
                "the remote context is linked as {other}, and nothing was deleted"
            ));
        }
        tokens = remote.tokens(&local.cluster_uid()?)?;
    }
    if secret.is_none() && tokens.is_empty() {
        return failed(format!(
            "there is no Secret {}/{secret_name}",
            local.namespace
        ));
    }
    let deleted = secret.map(|secret| local.delete(&secret)).transpose()?;
    let revoked = revoke(&remote, &tokens)?;
    if !has_remote {
        note("the token stays valid: repeat the command with --remote-context to revoke it");
    }
    let text = match args.local.output {
        format @ (Output::Json | Output::Yaml) => {
            format.data(&json!({"name": cluster, "secretName": deleted, "revoked": revoked}))
        }
        Output::Table => format!("cluster {cluster} unlinked\n{}", revoked_lines(&revoked)),
    };
    Ok((text, ExitCode::SUCCESS))
}

fn revoke(remote: &Secrets, tokens: &[Object]) -> Result<Vec<String>, Error> {
    tokens.iter().map(|token| remote.delete(token)).collect()
}

fn revoked_lines(tokens: &[String]) -> String {
    let line = |token: &String| format!("token {token} revoked\n");
    tokens.iter().map(line).collect()
}
