// SPDX-License-Identifier: Apache-2.0
//! Recognises, unpacks and hashes modules. Every function may block, and none produces more than `limit` bytes.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use aws_lc_rs::digest;
use bytes::Bytes;
use flate2::read::MultiGzDecoder;

use crate::error::FetchError;

const WASM_MAGIC: &[u8] = b"\0asm";
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// Room for the headers and small files of a tar archive, in addition to the module.
const TAR_OVERHEAD: usize = 1 << 20;

/// A gzip file can contain itself.
const MAX_NESTING: usize = 4;

/// The digest in lower case hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    let digest = digest::digest(&digest::SHA256, bytes);
    let digits = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}

/// After its header of 8 bytes, a module has sections: an id, a size in LEB128, and that many bytes.
pub(crate) fn has_whole_sections(module: &[u8]) -> bool {
    fn after_section(section: &[u8]) -> Option<&[u8]> {
        let rest = section.get(1..)?;
        let last = rest.iter().take(5).position(|byte| byte & 0x80 == 0)?;
        let (digits, content) = rest.split_at(last + 1);
        let size = digits
            .iter()
            .rfold(0, |size, byte| size << 7 | usize::from(byte & 0x7f));
        content.get(size..)
    }

    let mut rest = module.get(8..);
    while let Some(section @ [_, ..]) = rest {
        rest = after_section(section);
    }
    rest.is_some()
}

pub(crate) fn check_digest(expected: Option<&str>, actual: &str) -> Result<(), FetchError> {
    match expected {
        Some(expected) if expected != actual => Err(FetchError::Digest {
            expected: expected.to_owned(),
            actual: actual.to_owned(),
        }),
        _ => Ok(()),
    }
}

pub(crate) fn require_module(bytes: Bytes) -> Result<Bytes, FetchError> {
    let is_module = bytes.starts_with(WASM_MAGIC);
    is_module.then_some(bytes).ok_or(FetchError::NotWasm)
}

/// Reads a module from a regular file. Of any other file, it reads four bytes and reveals neither size nor digest.
pub(crate) fn read_file(path: &Path, limit: usize) -> Result<Bytes, FetchError> {
    let unreadable = |reason: &str| FetchError::File {
        path: path.display().to_string(),
        reason: reason.to_owned(),
    };
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => unreadable("no such file"),
        kind => unreadable(&kind.to_string()),
    };
    // Opening a device or a FIFO can block or have effects.
    if !path.metadata().map_err(failed)?.is_file() {
        return Err(unreadable("not a regular file"));
    }
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    let file = options.open(path).map_err(failed)?;
    let mut magic = Vec::new();
    (&file).take(4).read_to_end(&mut magic).map_err(failed)?;
    if magic != WASM_MAGIC {
        return Err(FetchError::NotWasm);
    }
    read_all(WASM_MAGIC.chain(file), limit, failed)
}

/// The module in a download: the download itself, its gzip content, or the first file of a tar archive.
pub(crate) fn unpack_download(mut bytes: Bytes, limit: usize) -> Result<Bytes, FetchError> {
    for _ in 0..MAX_NESTING {
        bytes = if bytes.starts_with(WASM_MAGIC) {
            break;
        } else if bytes.starts_with(GZIP_MAGIC) {
            read_all(MultiGzDecoder::new(&*bytes), limit, corrupt)?
        } else if bytes.get(257..262) == Some(b"ustar") {
            let file = find_in_tar(&*bytes, limit, |_| true)?;
            file.ok_or(FetchError::Archive("it contains no file"))?
        } else {
            break;
        };
    }
    require_module(bytes)
}

/// The file `plugin.wasm`, in any directory of an image layer.
pub(crate) fn unpack_layer(layer: &[u8], limit: usize) -> Result<Bytes, FetchError> {
    let is_plugin = |path: &Path| path.file_name().is_some_and(|name| name == "plugin.wasm");
    let file = if layer.starts_with(GZIP_MAGIC) {
        find_in_tar(MultiGzDecoder::new(layer), limit, is_plugin)?
    } else {
        find_in_tar(layer, limit, is_plugin)?
    };
    require_module(file.ok_or(FetchError::Archive(
        "the image's last layer has no plugin.wasm",
    ))?)
}

fn find_in_tar(
    tar: impl Read,
    limit: usize,
    is_wanted: impl Fn(&Path) -> bool,
) -> Result<Option<Bytes>, FetchError> {
    let mut archive = tar::Archive::new(tar.take((limit + TAR_OVERHEAD) as u64));
    let mut find = || {
        for entry in archive.entries().map_err(corrupt)? {
            let entry = entry.map_err(corrupt)?;
            if entry.header().entry_type().is_file() && is_wanted(&entry.path().map_err(corrupt)?) {
                return read_all(entry, limit, corrupt).map(Some);
            }
        }
        Ok(None)
    };
    let found = find();
    if archive.into_inner().limit() == 0 {
        return Err(FetchError::TooLarge(limit));
    }
    found
}

/// The library's error would quote the archive.
fn corrupt(_: io::Error) -> FetchError {
    FetchError::Archive("it is corrupt, or neither gzip nor tar")
}

fn read_all(
    reader: impl Read,
    limit: usize,
    failed: impl Fn(io::Error) -> FetchError,
) -> Result<Bytes, FetchError> {
    let mut bytes = Vec::new();
    let mut reader = reader.take(limit as u64 + 1);
    reader.read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() > limit {
        return Err(FetchError::TooLarge(limit));
    }
    Ok(bytes.into_boxed_slice().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_module_is_recognized() {
        let module = [b"\0asm\x01\0\0\0\x01\x80\x01".as_slice(), &[0; 128]].concat();
        assert!(has_whole_sections(&module));
        for length in [4, 9, 10, module.len() - 1] {
            assert!(!has_whole_sections(&module[..length]), "{length}");
        }
    }
}
