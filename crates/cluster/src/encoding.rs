// SPDX-License-Identifier: Apache-2.0
//! The encodings and syntaxes of manifest files: what kubectl reads.

use std::ffi::OsStr;
use std::path::Path;

use serde::de::IgnoredAny;

use crate::parse::Format;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The syntax that a file's extension promises, in any letter case. None if it is not the name of a manifest.
pub(crate) fn named_format(path: &Path) -> Option<Format> {
    let extension = path.extension().and_then(OsStr::to_str)?;
    match extension.to_ascii_lowercase().as_str() {
        "json" => Some(Format::Json),
        "yaml" | "yml" => Some(Format::Yaml),
        _ => None,
    }
}

/// The syntax of a text. The content decides; the name only says which error a broken JSON object gets.
pub(crate) fn format(path: &Path, text: &str) -> Format {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let is_json = text.trim_start().starts_with('{')
        && (named_format(path) == Some(Format::Json) || values.all(|value| value.is_ok()));
    if is_json { Format::Json } else { Format::Yaml }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Drops the marks that begin a line, which joined files have too.
pub(crate) fn text(bytes: Vec<u8>) -> Result<String, String> {
    let text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes).or_else(|error| with_legacy_comments(error.as_bytes()))?,
    };
    // YAML also ends lines with a lone CR, and kubectl takes a comment right after a document marker.
    let text = match text.contains('\n') {
        true => text,
        false => text.replace('\r', "\n"),
    };
    let text = match text.contains("---#") {
        true => format!("\n{text}")
            .replace("\n---#", "\n--- #")
            .split_off(1),
        false => text,
    };
    if !text.contains(BYTE_ORDER_MARK) {
        return Ok(text);
    }
    let lines = text.split_inclusive('\n');
    Ok(lines
        .map(|line| line.trim_start_matches(BYTE_ORDER_MARK))
        .collect())
}

/// Accepts bytes of another encoding, such as Latin-1, where they only stand in comments.
fn with_legacy_comments(bytes: &[u8]) -> Result<String, String> {
    for (line, number) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        let Some(chunk) = line.utf8_chunks().next() else {
            continue;
        };
        let in_comment = chunk
            .valid()
            .split([' ', '\t'])
            .any(|word| word.starts_with('#'));
        if !chunk.invalid().is_empty() && !in_comment {
            return Err(format!("not valid UTF-8 in line {number}"));
        }
    }
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::with_capacity(pairs.len());
    let invalid = |text: &str| format!("not valid UTF-16 in line {}", text.split('\n').count());
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        text.push(character.map_err(|_| invalid(&text))?);
    }
    match rest {
        [] => Ok(text),
        _ => Err(invalid(&text)),
    }
}
