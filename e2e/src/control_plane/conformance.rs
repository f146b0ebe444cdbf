// SPDX-License-Identifier: Apache-2.0
//! CA conformance suite: checks what a running mesh CA must issue and must reject, with objects created through the
//! cluster's API server.
//!
//! ```text
//!  Fixture: service accounts, pods on two nodes, their tokens ──► cluster
//!  cases:   CertRequest ─► CA ─► SignResult ─► Report
//! ```
//!
//! A rejection could just mean that the CA has not seen the pod yet. So a rejected certificate must also be issued to
//! another caller, or have been issued just before.

mod cases;
mod fixture;
mod request;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use serde::Serialize;

use crate::output::OutputFormat;

/// The running CA under test, and the cluster whose service accounts it certifies.
#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Creates a namespace with service accounts and pods (which need no node and never run), and pods in the\nproxy's namespace. All of them are deleted at the end.\n\nExample:\n  e2e conformance --kubeconfig ~/.kube/config --address istiod.istio-system.svc:15012 --roots root-cert.pem"
)]
pub struct CaUnderTest {
    /// Kubeconfig of a cluster administrator
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Host and port of the certificate service
    #[arg(long)]
    pub address: String,
    /// File with the roots that verify the CA's server certificate and the certificates it issues
    #[arg(long)]
    pub roots: PathBuf,
    /// Cluster ID that the CA expects
    #[arg(long, default_value = "Kubernetes", value_name = "ID")]
    pub cluster_id: String,
    /// Trust domain of the CA
    #[arg(long, default_value = "cluster.local", value_name = "NAME")]
    pub trust_domain: spiffe::TrustDomain,
    /// Token audience
    #[arg(long, default_value = crate::kubernetes::tokens::AUDIENCE)]
    pub audience: String,
    /// Service account of the node proxies, which may impersonate workloads
    #[arg(long, default_value = "istio-system/ztunnel", value_name = "NAMESPACE/ACCOUNT", value_parser = parse_account)]
    pub proxy: (String, String),
    /// How long the CA may take to respond, and to observe a change in the cluster
    #[arg(long, default_value = "30", value_name = "SECONDS", value_parser = parse_seconds)]
    pub patience: Duration,
    /// Run only this case; may be repeated
    #[arg(long, value_name = "NAME")]
    pub case: Vec<String>,
    #[arg(long, value_enum, default_value = "table")]
    pub output: OutputFormat,
}

fn parse_seconds(text: &str) -> Result<Duration, std::num::ParseIntError> {
    text.parse().map(Duration::from_secs)
}

fn parse_account(text: &str) -> Result<(String, String), String> {
    match text.split_once('/') {
        Some((namespace, name)) if !namespace.is_empty() && !name.is_empty() => {
            Ok((namespace.to_owned(), name.to_owned()))
        }
        _ => Err("expected NAMESPACE/ACCOUNT".to_owned()),
    }
}

/// The results of all cases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Report {
    /// In execution order.
    pub cases: Vec<CaseResult>,
}

/// The result of one case.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CaseResult {
    /// The name that `--case` selects.
    pub name: &'static str,
    /// The requirement, as a sentence.
    #[serde(rename = "demand")]
    pub requirement: &'static str,
    /// What was observed instead, or `None` if the case passed.
    #[serde(rename = "fault")]
    pub failure: Option<String>,
}

impl Report {
    /// Whether at least one case ran and all passed.
    pub fn conforms(&self) -> bool {
        !self.cases.is_empty() && self.cases.iter().all(|case| case.failure.is_none())
    }

    /// Renders the report as a table.
    pub fn table(&self) -> String {
        let width = self.cases.iter().map(|case| case.name.len()).max();
        let width = width.unwrap_or_default();
        let mut text = String::new();
        for case in &self.cases {
            let mark = if case.failure.is_none() {
                "ok  "
            } else {
                "FAIL"
            };
            text.push_str(&format!(
                "{mark}  {:<width$}  {}\n",
                case.name, case.requirement
            ));
            if let Some(failure) = &case.failure {
                text.push_str(&format!("      {:<width$}  {failure}\n", ""));
            }
        }
        let passed = self.cases.iter().filter(|case| case.failure.is_none());
        text.push_str(&format!(
            "{} of {} cases passed\n",
            passed.count(),
            self.cases.len()
        ));
        text
    }
}

/// Runs the cases selected by `--case`, or all of them.
///
/// # Errors
/// The cluster or the CA is unreachable, or a selected case is unknown. There is no report then.
pub async fn check(ca: &CaUnderTest) -> Result<Report> {
    let known = || cases::CASES.iter().map(|(name, _)| *name);
    if let Some(unknown) = ca
        .case
        .iter()
        .find(|case| known().all(|name| name != **case))
    {
        bail!(
            "--case {unknown}: expected one of {}",
            known().collect::<Vec<_>>().join(", ")
        );
    }
    let fixture = fixture::Fixture::create(ca).await?;
    let selected = |name: &str| ca.case.is_empty() || ca.case.iter().any(|case| case == name);
    let results = cases::run(&fixture, selected).await;
    let cleanup = fixture.clean_up().await;
    let cases = results?;
    cleanup?;
    Ok(Report { cases })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_shows_the_failure_of_a_case() {
        let case = |name, failure: Option<&str>| CaseResult {
            name,
            requirement: "is rejected",
            failure: failure.map(str::to_owned),
        };
        let mut report = Report {
            cases: vec![case("forged", None), case("unsigned", Some("was issued"))],
        };
        assert!(!report.conforms());
        let table = report.table();
        assert!(table.contains("FAIL  unsigned  is rejected"), "{table}");
        assert!(table.contains("was issued"), "{table}");
        assert!(table.contains("1 of 2 cases passed"), "{table}");
        report.cases.pop();
        assert!(report.conforms());
        report.cases.pop();
        assert!(!report.conforms(), "no case ran");
    }

    #[test]
    fn proxy_account_requires_namespace_and_name() {
        assert_eq!(parse_account("a/b"), Ok(("a".to_owned(), "b".to_owned())));
        for invalid in ["", "a", "a/", "/b"] {
            assert!(parse_account(invalid).is_err(), "{invalid}");
        }
    }
}
