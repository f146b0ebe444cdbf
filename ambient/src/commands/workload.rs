// SPDX-License-Identifier: Apache-2.0
//! `ambient workload bootstrap`: writes the files with which a machine outside the cluster joins the mesh.
//!
//! [`entry`] derives the machine's WorkloadEntry, and [`files`] formats and writes the directory.

mod entry;
mod files;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use cluster::Documents;
use http::uri::Authority;
use ops::env_vars::{parse_duration, split_list};
use serde_json::Value;

use self::entry::{AUTO_REGISTER, Entry, Member};
use crate::client::admin::Error;
use crate::client::kubectl::{self, Cluster};
use crate::json::parse_leniently;
use crate::kubernetes::{Object, Pod};
use crate::output::{CommandResult, Output, note};

const CLUSTER_ID: &str = "ISTIO_META_CLUSTER_ID";
const CONTROL_PLANE_NAME: &str = "ALT_XDS_HOSTNAME";
/// The settings of the cluster's ztunnels that a machine must share.
const INHERITED: [&str; 5] = [
    "CLUSTER_DOMAIN",
    "COMPLIANCE_POLICY",
    "MESH_CIPHER_SUITES",
    "REMOTE_TRUST_DOMAINS",
    "SECRET_TTL",
];

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Writes the environment, credentials and systemd units of one machine, and applies its WorkloadEntry
    Bootstrap(Box<BootstrapArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct BootstrapArgs {
    /// workloadentry/NAME or workloadgroup/NAME in the cluster
    #[arg(value_parser = object_path, required_unless_present = "file", conflicts_with = "file")]
    object: Option<String>,
    /// A manifest with one WorkloadEntry or WorkloadGroup
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Defaults to the manifest's namespace, then to that of the kubectl context
    #[arg(short, long, value_parser = kubectl::name)]
    namespace: Option<String>,
    /// For a WorkloadGroup: the name of the new WorkloadEntry
    #[arg(long, value_parser = kubectl::name)]
    name: Option<String>,
    /// For a WorkloadGroup: the address of one of the machine's interfaces, which pods can reach
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// For a WorkloadGroup in the cluster: write files for any number of machines, each of which has its WorkloadEntry created when it starts
    #[arg(long, conflicts_with_all = ["name", "address", "file"])]
    auto_register: bool,
    /// The control plane, as the machine reaches it; the port defaults to 15012
    #[arg(long, value_name = "HOST[:PORT]", value_parser = control_plane_url)]
    control_plane: String,
    /// The directory to create; it must not have files
    #[arg(short = 'd', long, value_name = "DIR")]
    output_dir: PathBuf,
    /// How long the token is valid; the machine must start within this time
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = parse_duration, conflicts_with = "token_file")]
    token_duration: Duration,
    /// Use this token of the service account instead of requesting one
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Use these root certificates instead of the ConfigMap istio-ca-root-cert
    #[arg(long, value_name = "FILE")]
    root_cert: Option<PathBuf>,
    /// Do not contact the cluster; print the WorkloadEntry instead of applying it
    #[arg(long, requires_all = ["file", "token_file", "root_cert"], conflicts_with = "object")]
    offline: bool,
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Machine options")]
struct MachineArgs {
    /// Local TCP ports that are not captured, separated by commas
    #[arg(long, default_value = "22", value_name = "PORTS", value_parser = ports)]
    exclude_inbound_ports: String,
    /// Client addresses and CIDR ranges that are not captured
    #[arg(long, value_name = "RANGES", value_parser = ranges)]
    exclude_inbound_ip_ranges: Option<String>,
    /// Remote TCP ports that are not captured
    #[arg(long, value_name = "PORTS", value_parser = ports)]
    exclude_outbound_ports: Option<String>,
    /// Remote addresses and CIDR ranges that are not captured; the default has the clouds' metadata services
    #[arg(long, default_value = "169.254.0.0/16,fd00:ec2::254", value_name = "RANGES", value_parser = ranges)]
    exclude_outbound_ip_ranges: String,
    /// The ports that mesh workloads may reach by mutual TLS: a list, `*` for all, or `auto` for all unless the machine has a firewall
    #[arg(long, default_value = "auto", value_name = "PORTS", value_parser = tunnel_ports)]
    tunnel_ports: String,
    /// Where the directory will be on the machine
    #[arg(long, default_value = "/etc/culvert", value_name = "DIR", value_parser = files::unit_path)]
    install_dir: String,
    /// Where ztunnel and redirect are on the machine
    #[arg(long, default_value = "/usr/local/bin", value_name = "DIR", value_parser = files::unit_path)]
    bin_dir: String,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Mesh options")]
struct MeshArgs {
    /// The namespace of the control plane
    #[arg(long, default_value = "istio-system", value_name = "NAMESPACE", value_parser = kubectl::name)]
    system_namespace: String,
    /// The name in the control plane's certificate; defaults to the one that the cluster's ztunnels use
    #[arg(long, value_name = "NAME", value_parser = kubectl::name)]
    control_plane_name: Option<String>,
    /// Defaults to that of the cluster's ztunnels
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
    /// The network of an entry that names none; defaults to the label of the control plane's namespace
    #[arg(long)]
    network: Option<String>,
}

/// The last two segments of an object's API path.
fn object_path(text: &str) -> Result<String, String> {
    let (kind, name) = text.split_once('/').unwrap_or_default();
    let plural = match kind.to_ascii_lowercase().as_str() {
        "workloadentry" | "workloadentries" | "we" => "workloadentries",
        "workloadgroup" | "workloadgroups" | "wg" => "workloadgroups",
        _ => return Err("expected workloadentry/NAME or workloadgroup/NAME".to_owned()),
    };
    Ok(format!("{plural}/{}", kubectl::name(name)?))
}

fn control_plane_url(text: &str) -> Result<String, String> {
    let invalid = || "expected HOST or HOST:PORT, with an IPv6 address in brackets".to_owned();
    let authority: Authority = text.parse().map_err(|_| invalid())?;
    match (text.strip_prefix(authority.host()), authority.port_u16()) {
        (Some(""), _) => Ok(format!("https://{text}:15012")),
        (Some(_), Some(1..)) if !text.contains('@') => Ok(format!("https://{text}")),
        _ => Err(invalid()),
    }
}

fn list(text: &str, what: &str, is_valid: fn(&str) -> bool) -> Result<String, String> {
    match split_list(text).find(|item| !is_valid(item)) {
        Some(item) => Err(format!("{item:?} is not {what}")),
        None => Ok(text.to_owned()),
    }
}

fn ports(text: &str) -> Result<String, String> {
    list(text, "a port", |item| item.parse::<NonZeroU16>().is_ok())
}

fn tunnel_ports(text: &str) -> Result<String, String> {
    match text {
        "*" | "auto" => Ok(text.to_owned()),
        "" => Err("expected ports, * or auto".to_owned()),
        _ => ports(text),
    }
}

fn ranges(text: &str) -> Result<String, String> {
    list(text, "an address or a CIDR range", |item| {
        let (address, prefix) = item.split_once('/').unwrap_or((item, "0"));
        matches!(
            (address.parse(), prefix.parse::<u8>()),
            (Ok(IpAddr::V4(_)), Ok(0..=32)) | (Ok(IpAddr::V6(_)), Ok(0..=128))
        )
    })
}

fn failure(target: impl Display, cause: impl Display) -> Error {
    Error {
        target: target.to_string(),
        cause: cause.to_string(),
    }
}

pub(crate) fn run(Action::Bootstrap(args): &Action) -> CommandResult {
    let directory = &args.output_dir;
    let io_failure = |error| failure(directory.display(), error);
    files::check_unused(directory).map_err(io_failure)?;
    let (source, namespace) = args.source()?;
    let object: Object = parse_leniently(&source);
    let target = format!("{} {namespace}/{}", object.kind, object.metadata.name);
    let member = args
        .member(&object)
        .map_err(|cause| failure(&target, cause))?;
    let entry = Entry::new(&source, &namespace, member).map_err(|cause| failure(&target, cause))?;
    for warning in &entry.warnings {
        note(format!("{target}: {warning}"));
    }
    if let Some(owner) = args.address_owner(&entry) {
        return Err(failure(
            &target,
            format!("address {} belongs to {owner}", entry.address),
        ));
    }
    let variables = args.variables(&entry)?;
    let environment = files::environment(&variables);
    let domain = variables
        .get("CLUSTER_DOMAIN")
        .map_or("cluster.local", String::as_str);
    let mut contents = vec![
        (
            files::ENVIRONMENT,
            environment.map_err(|cause| failure(files::ENVIRONMENT, cause))?,
        ),
        (files::RESOLVED, files::resolved_drop_in(domain)),
        (files::ROOTS, args.roots()?),
        (files::TOKEN, args.token(&entry)?),
    ];
    contents.extend(
        entry
            .probe
            .as_ref()
            .map(|probe| (files::PROBE, Output::Json.data(probe))),
    );
    contents.extend(files::units(
        &args.machine.install_dir,
        &args.machine.bin_dir,
    ));
    if args.auto_register {
        files::write(directory, &contents).map_err(io_failure)?;
        let (directory, install_dir) = (directory.display(), &args.machine.install_dir);
        let text =
            format!("wrote {directory} for {target}; copy it to {install_dir} on each machine\n");
        return Ok((text, ExitCode::SUCCESS));
    }

    contents.push((files::ENTRY, Output::Json.data(&entry.manifest)));
    let is_current = args.object.is_some() && entry::is_marked(&object);
    if !args.offline && !is_current {
        args.cluster.apply::<Object>(&entry.manifest)?;
    }
    files::write(directory, &contents).map_err(io_failure)?;
    let text = match args.offline {
        true => Output::Json.data(&entry.manifest),
        false => format!(
            "wrote {} for WorkloadEntry {namespace}/{}; copy it to {} on {}\n",
            directory.display(),
            entry.name,
            args.machine.install_dir,
            entry.address
        ),
    };
    Ok((text, ExitCode::SUCCESS))
}

impl BootstrapArgs {
    /// The machine that the files are for. With `--auto-register`, an example, with which the group's template is checked.
    fn member<'a>(&'a self, source: &'a Object) -> Result<Member<'a>, String> {
        if !self.auto_register {
            return Ok(Member {
                name: self.name.as_deref(),
                address: self.address,
            });
        }
        if source.kind != "WorkloadGroup"
            || source.metadata.annotation(AUTO_REGISTER) != Some("true")
        {
            return Err(format!(
                "--auto-register needs a WorkloadGroup with the annotation {AUTO_REGISTER}: \"true\""
            ));
        }
        Ok(Member {
            name: Some(&source.metadata.name),
            address: Some([192, 0, 2, 1].into()),
        })
    }

    /// The WorkloadEntry or WorkloadGroup, and its namespace.
    fn source(&self) -> Result<(Value, String), Error> {
        let default_namespace = || match &self.namespace {
            Some(namespace) => Ok(namespace.clone()),
            None if self.offline => Ok("default".to_owned()),
            None => self.cluster.namespace(),
        };
        let Some(file) = &self.file else {
            let (namespace, object) = (
                default_namespace()?,
                self.object.as_deref().unwrap_or_default(),
            );
            let path = format!("/apis/networking.istio.io/v1/namespaces/{namespace}/{object}");
            return Ok((self.cluster.get(&path)?, namespace));
        };
        let failed = |cause: String| failure(file.display(), cause);
        let documents = Documents::parse(file, read(file)?.as_bytes());
        if let Some(problem) = documents.problems.first() {
            return Err(failed(problem.to_string()));
        }
        let objects = documents.objects.into_iter();
        let found: Vec<_> = objects
            .filter(|object| ["WorkloadEntry", "WorkloadGroup"].contains(&object.kind()))
            .collect();
        let [document] = &found[..] else {
            return Err(failed(format!(
                "has {} WorkloadEntries and WorkloadGroups, expected one",
                found.len()
            )));
        };
        let namespace = match (
            Some(document.namespace()).filter(|own| !own.is_empty()),
            &self.namespace,
        ) {
            (Some(own), Some(flag)) if own != flag => {
                return Err(failed(format!(
                    "metadata.namespace is {own:?}, but --namespace is {flag}"
                )));
            }
            (Some(own), _) => own.to_owned(),
            (None, _) => default_namespace()?,
        };
        Ok((document.value.clone(), namespace))
    }

    /// Skips the kinds that the user may not list.
    fn address_owner(&self, entry: &Entry) -> Option<String> {
        let pods = format!(
            "/api/v1/pods?fieldSelector=status.podIP%3D{}",
            entry.address
        );
        let paths = [&pods, "/apis/networking.istio.io/v1/workloadentries"];
        let lists = paths
            .into_iter()
            .filter(|_| !self.offline && !self.auto_register);
        lists
            .filter_map(|path| self.cluster.items(path).ok())
            .find_map(|list| entry::address_owner(entry, &list))
    }

    fn roots(&self) -> Result<String, Error> {
        let (from, pem) = match &self.root_cert {
            Some(file) => (file.display().to_string(), read(file)?),
            None => {
                let namespace = &self.mesh.system_namespace;
                let path = format!("/api/v1/namespaces/{namespace}/configmaps/istio-ca-root-cert");
                let mut config_map: Object = self.cluster.get(&path)?;
                let pem = config_map.data.remove("root-cert.pem").unwrap_or_default();
                (format!("ConfigMap {namespace}/istio-ca-root-cert"), pem)
            }
        };
        match pem.contains("-----BEGIN CERTIFICATE-----") && !pem.contains("PRIVATE KEY") {
            true => Ok(pem),
            false => Err(failure(from, "must have certificates in PEM, and no key")),
        }
    }

    fn token(&self, entry: &Entry) -> Result<String, Error> {
        let Some(file) = &self.token_file else {
            let account = (entry.namespace.as_str(), entry.service_account.as_str());
            return self
                .cluster
                .create_token(account, "istio-ca", self.token_duration);
        };
        let token = read(file)?;
        match is_jwt(token.trim()) {
            true => Ok(token),
            false => Err(failure(file.display(), "is not a JWT")),
        }
    }

    /// The environment of ztunnel and of `redirect machine`.
    fn variables(&self, entry: &Entry) -> Result<BTreeMap<&'static str, String>, Error> {
        let (mesh, machine) = (&self.mesh, &self.machine);
        let mut variables = BTreeMap::from([(
            CONTROL_PLANE_NAME,
            format!("istiod.{}.svc", mesh.system_namespace),
        )]);
        if !self.offline {
            variables.extend(self.cluster_settings()?);
        }
        let own_network = Some(entry.network.clone()).filter(|network| !network.is_empty());
        let cluster_network = mesh.network.as_ref().or(variables.get("NETWORK"));
        if let Some(own) = own_network
            .as_ref()
            .filter(|own| !self.offline && Some(*own) != cluster_network)
        {
            note(format!(
                "WorkloadEntry {}/{}: spec.network: {own} is not the cluster's network, so the cluster's Services have no address on this machine, and pods reach it only through an east-west gateway of {own}",
                entry.namespace, entry.name
            ));
        }
        let optional = [
            (CONTROL_PLANE_NAME, mesh.control_plane_name.clone()),
            (CLUSTER_ID, mesh.cluster_id.clone()),
            ("NETWORK", own_network.or(mesh.network.clone())),
            (
                "EXCLUDE_INBOUND_IP_RANGES",
                machine.exclude_inbound_ip_ranges.clone(),
            ),
            (
                "EXCLUDE_OUTBOUND_PORTS",
                machine.exclude_outbound_ports.clone(),
            ),
        ];
        variables.extend(
            optional
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        let Entry {
            namespace,
            name,
            service_account,
            ..
        } = entry;
        let relative = |path: &str| format!("./{path}");
        variables.extend([
            ("PROXY_MODE", "dedicated".to_owned()),
            (
                "PROXY_WORKLOAD_INFO",
                format!("{namespace}/{name}/{service_account}"),
            ),
            match self.auto_register {
                true => ("ISTIO_META_AUTO_REGISTER_GROUP", name.clone()),
                false => ("INSTANCE_IP", entry.address.to_string()),
            },
            ("XDS_ADDRESS", self.control_plane.clone()),
            ("CA_ADDRESS", self.control_plane.clone()),
            ("ALT_CA_HOSTNAME", variables[CONTROL_PLANE_NAME].clone()),
            ("XDS_ROOT_CA", relative(files::ROOTS)),
            ("CA_ROOT_CA", relative(files::ROOTS)),
            ("AUTH_TOKEN", relative(files::TOKEN)),
            ("OUTPUT_CERTS", relative(files::CERTIFICATES)),
            ("PROV_CERT", relative(files::CERTIFICATES)),
            (
                "EXCLUDE_INBOUND_PORTS",
                machine.exclude_inbound_ports.clone(),
            ),
            (
                "EXCLUDE_OUTBOUND_IP_RANGES",
                machine.exclude_outbound_ip_ranges.clone(),
            ),
            ("TUNNEL_PORTS", machine.tunnel_ports.clone()),
        ]);
        variables.extend(
            entry
                .probe
                .as_ref()
                .map(|_| ("READINESS_PROBE", relative(files::PROBE))),
        );
        Ok(variables)
    }

    /// The cluster's ID and network, and the settings of one of its ztunnels.
    fn cluster_settings(&self) -> Result<Vec<(&'static str, String)>, Error> {
        let path = format!("/api/v1/namespaces/{}", self.mesh.system_namespace);
        let namespace: Object = self.cluster.get(&path)?;
        let pods = |app| {
            self.cluster
                .items(&format!("{path}/pods?labelSelector=app%3D{app}&limit=1"))
        };
        let (ztunnel, istiod) = (pods("ztunnel")?, pods("istiod")?);
        if literal(&istiod, "EXTERNAL_CA_ADDRESS")
            .or(literal(&istiod, "SPIRE_SOCKET"))
            .is_some()
        {
            return Err(failure(
                "the control plane",
                "has an external signer, and a machine needs signer.type=built-in",
            ));
        }

        let server = literal(&ztunnel, "XDS_ADDRESS")
            .and_then(|address| address.trim_start_matches("https://").split(':').next());
        let others = [
            (
                CLUSTER_ID,
                literal(&ztunnel, CLUSTER_ID).or(literal(&istiod, "CLUSTER_ID")),
            ),
            (
                CONTROL_PLANE_NAME,
                literal(&ztunnel, CONTROL_PLANE_NAME).or(server),
            ),
            (
                "NETWORK",
                namespace.metadata.label("topology.istio.io/network"),
            ),
        ];
        let settings = INHERITED
            .map(|name| (name, literal(&ztunnel, name)))
            .into_iter()
            .chain(others);
        Ok(settings
            .filter_map(|(name, value)| Some((name, value?.to_owned())))
            .collect())
    }
}

/// A variable of the first pod in a list, unless it refers to another one.
fn literal<'a>(pods: &'a [Pod], name: &str) -> Option<&'a str> {
    let container = pods.first()?.spec.containers.first()?;
    container
        .variable(name)
        .filter(|value| !value.contains("$("))
}

fn is_jwt(text: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    text.split('.').count() == 3 && text.chars().all(is_valid)
}

fn read(file: &Path) -> Result<String, Error> {
    std::fs::read_to_string(file).map_err(|error| failure(file.display(), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_plane_is_a_host_with_an_optional_port() {
        for (text, url) in [
            ("192.0.2.1", Some("https://192.0.2.1:15012")),
            ("[2001:db8::1]:443", Some("https://[2001:db8::1]:443")),
            ("mesh.example.com:", None),
            ("https://mesh.example.com", None),
            ("user@mesh.example.com:443", None),
            ("2001:db8::1", None),
        ] {
            assert_eq!(control_plane_url(text).ok().as_deref(), url, "{text}");
        }
    }

    #[test]
    fn a_token_has_three_encoded_parts() {
        assert!(is_jwt("e30.e30.a-_b"));
        assert!(!is_jwt("") && !is_jwt("apiVersion: networking.istio.io/v1"));
    }

    #[test]
    fn exclusions_are_checked_before_they_reach_the_machine() {
        assert!(ports("22, 9100").is_ok() && ports("").is_ok() && ports("22,ssh").is_err());
        assert!(ranges("192.0.2.1,2001:db8::/64").is_ok() && ranges("192.0.2.0/33").is_err());
    }
}
