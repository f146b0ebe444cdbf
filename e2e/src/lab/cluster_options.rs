// SPDX-License-Identifier: Apache-2.0
//! Options that make a lab's cluster match the one that another project's tests expect.

use std::ffi::OsString;
use std::path::PathBuf;

/// How a lab's cluster differs from the default.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ClusterOptions {
    /// Sign workload certificates with the CA in this directory: ca-cert.pem, ca-key.pem, root-cert.pem, cert-chain.pem, and optionally ca-crl.pem
    #[arg(long, value_name = "DIR")]
    pub ca: Option<PathBuf>,
}

impl ClusterOptions {
    /// The command line that gives these options.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let mut arguments = Vec::new();
        if let Some(dir) = &self.ca {
            arguments.extend(["--ca".into(), dir.into()]);
        }
        arguments
    }
}
