// SPDX-License-Identifier: Apache-2.0
//! Reads and writes the container runtime's CNI directories. Files are replaced atomically by a rename.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// Larger than any network configuration.
const MAX_FILE_SIZE: u64 = 1024 * 1024;
/// More files than any real CNI configuration directory has.
const MAX_FILES: usize = 256;

/// File contents by name. An unreadable file maps to its error.
pub type ConfigFiles = BTreeMap<String, Result<Vec<u8>, String>>;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{action} {}: {cause}", .path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    #[error("{}: more than {MAX_FILES} files", .0.display())]
    TooManyFiles(PathBuf),
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
    let path = path.to_owned();
    move |cause| FileError::Io {
        action,
        path,
        cause,
    }
}

/// Whether a runtime would read a file of this name.
pub fn is_configuration(name: &str) -> bool {
    let hidden = name.starts_with('.');
    !hidden
        && [".conf", ".conflist", ".json"]
            .iter()
            .any(|suffix| name.ends_with(suffix))
}

/// Copies a plugin unless `target` is already an executable with the same content. Returns whether it did.
pub fn install_binary(source: &Path, target: &Path) -> Result<bool, FileError> {
    let executable =
        fs::metadata(target).is_ok_and(|existing| existing.permissions().mode() & 0o111 != 0);
    if executable && have_same_content(source, target).unwrap_or(false) {
        return Ok(false);
    }

    let desired = fs::read(source).map_err(io_error("reading the plugin binary", source))?;
    // A running binary cannot be overwritten, but it can be replaced by a rename.
    replace(target, &desired, 0o755)?;
    Ok(true)
}

/// Compares in small parts, because the agents do this periodically with files of several MiB.
fn have_same_content(first: &Path, second: &Path) -> io::Result<bool> {
    let mut first = io::BufReader::with_capacity(64 << 10, fs::File::open(first)?);
    let mut second = io::BufReader::with_capacity(64 << 10, fs::File::open(second)?);
    loop {
        let left = io::BufRead::fill_buf(&mut first)?;
        let right = io::BufRead::fill_buf(&mut second)?;
        let common = left.len().min(right.len());
        if common == 0 || left[..common] != right[..common] {
            return Ok(left == right);
        }
        io::BufRead::consume(&mut first, common);
        io::BufRead::consume(&mut second, common);
    }
}

/// Writes a network configuration. An existing file keeps its mode; a new one is readable only by root.
pub fn write_config(path: &Path, config: &Value) -> Result<(), FileError> {
    let mode = fs::metadata(path).map_or(0o600, |existing| existing.permissions().mode());
    replace(path, format!("{config:#}\n").as_bytes(), mode)
}

/// Removes a file, if it exists.
pub fn remove_file(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            Err(io_error("removing", path)(cause))
        }
        _ => Ok(()),
    }
}

/// Reads the CNI configuration files in a directory. An unreadable file maps to its error.
pub fn read_config_dir(path: &Path) -> Result<ConfigFiles, FileError> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(path).map_err(io_error("reading directory", path))? {
        let entry = entry.map_err(io_error("reading directory", path))?;
        let Some(name) = entry.file_name().to_str().map(str::to_owned) else {
            continue;
        };
        if !is_configuration(&name) {
            continue;
        }
        if files.len() == MAX_FILES {
            return Err(FileError::TooManyFiles(path.to_owned()));
        }
        files.insert(name, read(&entry.path()));
    }
    Ok(files)
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let file = fs::File::open(path).map_err(|cause| cause.to_string())?;
    let length = file.take(MAX_FILE_SIZE + 1).read_to_end(&mut bytes);
    match length.map_err(|cause| cause.to_string())? as u64 {
        length if length > MAX_FILE_SIZE => Err(format!("larger than {MAX_FILE_SIZE} bytes")),
        _ => Ok(bytes),
    }
}

/// Replaces a file atomically through a temporary file and a rename. Overwrites a leftover temporary file.
fn replace(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temp = path.with_file_name(format!(".{name}.new"));
    let written = fs::File::create(&temp).and_then(|mut file| {
        file.set_permissions(Permissions::from_mode(mode & 0o7777))?;
        file.write_all(bytes)?;
        file.sync_all()
    });
    written
        .and_then(|()| fs::rename(&temp, path))
        .inspect_err(|_| {
            // Do not waste space on a full disk.
            let _leftover = fs::remove_file(&temp);
        })
        .map_err(io_error("writing", path))
}
