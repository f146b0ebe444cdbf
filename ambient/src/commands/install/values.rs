// SPDX-License-Identifier: Apache-2.0
//! The chart's values, from the command line and from the earlier runs.

use std::path::PathBuf;

use chart::{REGISTRY, Typing, VERSION, Values};
use clap::Args;
use kinds::Problem;
use serde_json::json;

use super::record::Record;
use crate::client::admin::Error;
use crate::mesh_config;
use crate::output::note;

#[derive(Debug, Args)]
pub(super) struct ValueArgs {
    /// A file with values of the Helm chart, or - for standard input; may be repeated
    #[arg(short = 'f', long = "values", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Values in Helm's syntax, such as istiod.replicas=3,logLevel=debug; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Like --set, but each value is a string
    #[arg(long, value_name = "KEY=VALUE")]
    set_string: Vec<String>,
}

impl ValueArgs {
    /// The given values, on top of the recorded ones.
    pub(super) fn read(&self, record: Option<&Record>) -> Result<Values, Error> {
        let mut given = Values::default();
        let mut values = record
            .map(|record| record.values.clone())
            .unwrap_or_default();
        for file in &self.files {
            let failed = |cause: String| Error::new(file.display(), cause);
            let path = if file.as_os_str() == "-" {
                "/dev/stdin".as_ref()
            } else {
                file.as_path()
            };
            let bytes = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
            let text = kinds::parse::decode_text(bytes).map_err(failed)?;
            values
                .add_yaml(&text)
                .and_then(|()| given.add_yaml(&text))
                .map_err(|error| failed(error.to_string()))?;
        }

        for (flag, list, typing) in [
            ("--set", &self.set, Typing::Inferred),
            ("--set-string", &self.set_string, Typing::Text),
        ] {
            for assignments in list {
                // Only the key, because the value may be a secret.
                let key = assignments.split('=').next().unwrap_or_default();
                values
                    .set(assignments, typing)
                    .and_then(|()| given.set(assignments, typing))
                    .map_err(|error| Error::new(format_args!("{flag} {key}"), error))?;
            }
        }

        if let Some(key) = values.first_gap() {
            return Err(Error::new(
                key,
                "this entry has no value; give the whole list",
            ));
        }
        if let Some(record) = record {
            refuse_old_images(&given, &values, record)?;
        }
        Ok(values)
    }
}

/// Old images stay under new manifests only if they are given again.
fn refuse_old_images(given: &Values, values: &Values, record: &Record) -> Result<(), Error> {
    if record.version == VERSION && values.get("/image/tag") == record.values.get("/image/tag") {
        return Ok(());
    }

    for key in ["tag", "digests"] {
        let pointer = format!("/image/{key}");
        if is_set(values, &pointer) && given.get(&pointer) != values.get(&pointer) {
            let cause = format!(
                "an earlier run has set it, so the old images would stay; give it again, or --set image.{key}=null"
            );
            return Err(Error::new(format_args!("image.{key}"), cause));
        }
    }
    Ok(())
}

pub(super) fn require_registry(values: &Values) -> Result<(), Error> {
    if REGISTRY.is_some() || is_set(values, "/image/registry") {
        return Ok(());
    }
    Err(Error::new(
        "image.registry",
        "this program is not from a release, so it has no default; add --set image.registry=REGISTRY, or run scripts/cluster, which also builds the images",
    ))
}

/// The chart's schema accepts any `meshConfig`. A control plane does not start with an invalid one.
pub(super) fn check_mesh_config(values: &Values) -> Result<(), Error> {
    let as_error = |problem: Problem| {
        Error::new(
            problem.field.replacen("data.mesh", "meshConfig", 1),
            problem.reason,
        )
    };
    let config = mesh_config::of_values(values).map_err(as_error)?;
    for problem in config.settings.problems {
        note(format_args!("warning: {}", as_error(problem)));
    }
    Ok(())
}

fn is_set(values: &Values, pointer: &str) -> bool {
    values
        .get(pointer)
        .is_some_and(|value| *value != "" && *value != json!({}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(assignments: &str) -> Values {
        let mut values = Values::default();
        values.set(assignments, Typing::Inferred).unwrap();
        values
    }

    /// An error is reduced to the key that it names.
    fn upgrade(version: &str, recorded: &str, given: &str) -> Result<Values, String> {
        let record = Record {
            version: version.to_owned(),
            values: values(recorded),
            objects: Vec::new(),
        };
        let arguments = ValueArgs {
            files: Vec::new(),
            set: vec![given.to_owned()],
            set_string: Vec::new(),
        };
        arguments.read(Some(&record)).map_err(|error| error.target)
    }

    #[test]
    fn an_index_changes_the_earlier_list() {
        let read = |given| upgrade(VERSION, "a.b[0].c=1", given);
        assert_eq!(
            read("a.b[0].d=2,a.b[1]=3"),
            Ok(values("a.b[0].c=1,a.b[0].d=2,a.b[1]=3"))
        );
        assert_eq!(read("a.b={3}"), Ok(values("a.b[0]=3")));
        assert_eq!(read("a.b[2]=3"), Err("a.b[1]".to_owned()));
    }

    #[test]
    fn pinned_images_do_not_outlast_their_version_unasked() {
        for (version, recorded, given, refused) in [
            (VERSION, "image.tag=a", "logLevel=debug", None),
            ("0.0.1", "image.tag=a", "", Some("image.tag")),
            ("0.0.1", "image.tag=a", "image.tag=a", None),
            ("0.0.1", "image.tag=a", "image.tag=null", None),
            (
                "0.0.1",
                "image.digests.ipam=a",
                "image.digests.ztunnel=b",
                Some("image.digests"),
            ),
            (
                VERSION,
                "image.digests.ipam=a",
                "image.tag=b",
                Some("image.digests"),
            ),
        ] {
            assert_eq!(
                upgrade(version, recorded, given).err().as_deref(),
                refused,
                "{recorded} {given}"
            );
        }
    }
}
