// SPDX-License-Identifier: Apache-2.0
//! Embeds the chart's templates, and the Gateway API's CRDs from the directory in `CULVERT_GATEWAY_API`.

#![expect(
    clippy::disallowed_methods,
    reason = "a build script gets its input from the environment"
)]

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=CULVERT_GATEWAY_API");
    let gateway_api = env::var_os("CULVERT_GATEWAY_API").map(PathBuf::from);

    let mut source = String::new();
    for (name, directory) in [
        ("TEMPLATES", Some("../../deploy/chart/templates".into())),
        ("GATEWAY_API", gateway_api),
    ] {
        let mut files = Vec::new();
        if let Some(directory) = directory {
            println!("cargo::rerun-if-changed={}", directory.display());
            read(&directory, "", &mut files)?;
        }
        files.sort();
        source += &format!("static {name}: &[(&str, &str)] = &{files:?};\n");
    }
    fs::write(
        Path::new(&env::var_os("OUT_DIR").unwrap_or_default()).join("embedded.rs"),
        source,
    )
}

/// Adds the relative path and the text of each file.
fn read(directory: &Path, prefix: &str, files: &mut Vec<(String, String)>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().display());
        let path = entry.path();
        if path.is_dir() {
            read(&path, &format!("{name}/"), files)?;
        } else if path
            .extension()
            .is_some_and(|extension| extension == "yaml" || extension == "tpl")
        {
            files.push((name, fs::read_to_string(path)?));
        }
    }
    Ok(())
}
