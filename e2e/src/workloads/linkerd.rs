// SPDX-License-Identifier: Apache-2.0
//! The two programs of Linkerd's proxy image that surround the proxy itself: the init container that redirects a pod's
//! traffic, and the entry point that creates the proxy's key.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use clap::{ArgAction, Args, Subcommand};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

/// Subcommands of `e2e linkerd-sidecar`.
#[derive(Debug, Subcommand)]
pub(crate) enum SidecarCommand {
    /// Redirect the pod's TCP connections to the proxy; takes the arguments of `linkerd-init`
    Init(Redirection),
    /// Create the key and the CSR, then run the proxy
    Proxy {
        #[arg(long)]
        uid: u32,
        #[arg(long)]
        gid: u32,
        program: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Redirection {
    #[arg(long)]
    incoming_proxy_port: u16,
    #[arg(long)]
    outgoing_proxy_port: u16,
    #[arg(long)]
    proxy_uid: u32,
    #[arg(long)]
    proxy_gid: Option<u32>,
    #[arg(long, value_delimiter = ',')]
    inbound_ports_to_ignore: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    outbound_ports_to_ignore: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    subnets_to_ignore: Vec<String>,
    #[arg(long, action = ArgAction::Set, default_value_t = true)]
    ipv6: bool,
    #[arg(long, default_value = "iptables-legacy")]
    firewall_bin_path: String,
    /// Accepted without effect.
    #[arg(long, aliases = ["log-level", "log-format"], action = ArgAction::Append)]
    firewall_save_bin_path: Vec<String>,
}

impl SidecarCommand {
    pub(crate) fn run(self) -> Result<()> {
        match self {
            Self::Init(redirection) => redirection.install(),
            Self::Proxy { uid, gid, program } => {
                let variable = |name: &str| {
                    let found = std::env::vars().find(|(key, _)| key == name);
                    found.with_context(|| format!("{name} is not set"))
                };
                let (_, dir) = variable("LINKERD2_PROXY_IDENTITY_DIR")?;
                let (_, name) = variable("LINKERD2_PROXY_IDENTITY_LOCAL_NAME")?;
                let (key, csr) = key_and_csr(&name)?;
                for (file, content) in [("key.p8", key.serialize_der()), ("csr.der", csr)] {
                    let path = Path::new(&dir).join(file);
                    std::fs::write(&path, content)
                        .with_context(|| format!("cannot write {}", path.display()))?;
                }
                let error = Command::new(program).uid(uid).gid(gid).exec();
                Err(error).with_context(|| {
                    format!("cannot run the proxy as user {uid}; this needs a lab started by root")
                })
            }
        }
    }
}

/// A new P-256 key, and a CSR in DER for a Linkerd identity.
pub fn key_and_csr(name: &str) -> Result<(KeyPair, Vec<u8>)> {
    let key =
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("cannot generate a key")?;
    let mut params = CertificateParams::new([name.to_owned()]).context("the identity's name")?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let csr = params
        .serialize_request(&key)
        .context("cannot sign a CSR")?;
    Ok((key, csr.der().to_vec()))
}

impl Redirection {
    fn install(&self) -> Result<()> {
        let v4 = format!("{}-restore", self.firewall_bin_path);
        restore(&v4, &self.rules(|subnet| !subnet.contains(':')))?;
        if self.ipv6 {
            let v6 = v4.replace("iptables", "ip6tables");
            restore(&v6, &self.rules(|subnet| subnet.contains(':')))?;
        }
        Ok(())
    }

    /// The `nat` table of one IP family, in the format of iptables-restore.
    fn rules(&self, in_family: fn(&str) -> bool) -> String {
        let skip = |ports: &[String]| -> Vec<String> {
            let ports = ports.iter().map(|ports| ports.replace('-', ":"));
            ports
                .map(|ports| format!("-p tcp --dport {ports} -j RETURN"))
                .collect()
        };
        let redirect = |port: u16| format!("-p tcp -j REDIRECT --to-port {port}");

        let mut inbound = skip(&self.inbound_ports_to_ignore);
        let subnets = self.subnets_to_ignore.iter().filter(|text| in_family(text));
        inbound.extend(subnets.map(|subnet| format!("-s {subnet} -j RETURN")));
        inbound.push(redirect(self.incoming_proxy_port));

        let mut outbound = vec![format!("-m owner --uid-owner {} -j RETURN", self.proxy_uid)];
        let gid = self.proxy_gid.filter(|gid| *gid > 0);
        outbound.extend(gid.map(|gid| format!("-m owner --gid-owner {gid} -j RETURN")));
        outbound.push("-o lo -j RETURN".to_owned());
        outbound.extend(skip(&self.outbound_ports_to_ignore));
        outbound.push(redirect(self.outgoing_proxy_port));

        let mut text = String::from("*nat\n");
        for (hook, chain, rules) in [
            ("PREROUTING", "PROXY_INIT_REDIRECT", inbound),
            ("OUTPUT", "PROXY_INIT_OUTPUT", outbound),
        ] {
            text += &format!(":{chain} - [0:0]\n-A {hook} -j {chain}\n");
            text.extend(rules.iter().map(|rule| format!("-A {chain} {rule}\n")));
        }
        text + "COMMIT\n"
    }
}

fn restore(program: &str, rules: &str) -> Result<()> {
    print!("{rules}");
    let mut process = Command::new(program)
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .stdin(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {program}; install iptables"))?;
    let input = process.stdin.take();
    input
        .context("no stdin pipe")?
        .write_all(rules.as_bytes())?;
    let status = process.wait()?;
    ensure!(status.success(), "{program}: {status}");
    Ok(())
}
