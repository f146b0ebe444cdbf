// SPDX-License-Identifier: Apache-2.0
//! The files that a machine needs: its environment, credentials and systemd units.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

/// Paths in the environment are relative to the directory, which is the units' working directory.
pub(super) const TOKEN: &str = "token";
pub(super) const CERTIFICATES: &str = "certs";
pub(super) const ROOTS: &str = "certs/root-cert.pem";
pub(super) const ENVIRONMENT: &str = "mesh.env";
pub(super) const PROBE: &str = "probe.json";
pub(super) const ENTRY: &str = "workload-entry.json";
pub(super) const RESOLVED: &str = "culvert-resolved.conf";

/// The drop-in for systemd-resolved. That would keep names in `.local` for multicast DNS, and a global domain needs a global server.
pub(super) fn resolved_drop_in(cluster_domain: &str) -> String {
    format!("[Resolve]\nDNS=127.0.0.1:15053\nDomains=~{cluster_domain}\n")
}

/// Formats variables so that both systemd and a POSIX shell read each value literally.
///
/// # Errors
/// A value has a character that the two would read differently.
pub(super) fn environment(variables: &BTreeMap<&str, String>) -> Result<String, String> {
    let line = |(name, value): (&&str, &String)| match value
        .contains(|c: char| c.is_control() || "'\\".contains(c))
    {
        true => Err(format!(
            "{name}: {value:?} has a quote, a backslash or a control character"
        )),
        false => Ok(format!("{name}='{value}'\n")),
    };
    variables.iter().map(line).collect()
}

/// Validates a path that is put into a unit, where spaces, `%` and `$` have a meaning.
pub(super) fn unit_path(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    match text.starts_with('/') && text.chars().all(is_plain) {
        true => Ok(text.to_owned()),
        false => Err("must be an absolute path of letters, digits, '.', '_' and '-'".to_owned()),
    }
}

/// The systemd units, by file name.
pub(super) fn units(install_dir: &str, bin_dir: &str) -> [(&'static str, String); 4] {
    [
        (
            "culvert-bridges.service",
            include_str!("culvert-bridges.service"),
        ),
        (
            "culvert-capture.service",
            include_str!("culvert-capture.service"),
        ),
        (
            "culvert-watch.service",
            include_str!("culvert-watch.service"),
        ),
        (
            "culvert-ztunnel.service",
            include_str!("culvert-ztunnel.service"),
        ),
    ]
    .map(|(name, unit)| {
        (
            name,
            unit.replace("@DIR@", install_dir).replace("@BIN@", bin_dir),
        )
    })
}

/// Fails unless `directory` is missing or empty.
pub(super) fn check_unused(directory: &Path) -> io::Result<()> {
    match fs::read_dir(directory).map(Iterator::count) {
        Ok(0) => Ok(()),
        Ok(_) => Err(io::Error::other("is not empty")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates the files. Only their owner can read the token and the certificates' directory.
pub(super) fn write(directory: &Path, files: &[(&str, String)]) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    builder
        .recursive(true)
        .mode(0o700)
        .create(directory.join(CERTIFICATES))?;
    for (name, contents) in files {
        let mode = if *name == TOKEN { 0o600 } else { 0o644 };
        let mut options = File::options();
        let options = options.write(true).create_new(true).mode(mode);
        options
            .open(directory.join(name))?
            .write_all(contents.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_value_literally() {
        let value = "a b\"$(exit 1)`exit 1`;#%n";
        let text = environment(&[("NETWORK", value.to_owned())].into()).unwrap();
        let script = format!("{text}printf %s \"$NETWORK\"");
        let output = std::process::Command::new("sh")
            .args(["-c", &script])
            .output();
        assert_eq!(output.unwrap().stdout, value.as_bytes());
        for value in ["a'b", "a\nB=c", "a\\"] {
            let error = environment(&[("NETWORK", value.to_owned())].into()).unwrap_err();
            assert!(error.starts_with("NETWORK: "), "{error}");
        }
    }

    #[test]
    fn a_path_cannot_add_to_a_unit() {
        assert!(unit_path("/opt/culvert-1.0/bin").is_ok());
        for path in ["etc", "/a b", "/a%n", "/a\nUser=b", "/$HOME"] {
            assert!(unit_path(path).is_err(), "{path}");
        }
    }
}
