// SPDX-License-Identifier: Apache-2.0
//! Detects the character encoding and format of manifest files. Accepts the same input as kubectl.

use std::ffi::OsStr;
use std::path::Path;

use serde::de::IgnoredAny;

use super::Format;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The format that a file's extension implies (case-insensitive). None if it is not a manifest extension.
pub fn format_by_extension(path: &Path) -> Option<Format> {
    let extension = path.extension().and_then(OsStr::to_str)?;
    match extension.to_ascii_lowercase().as_str() {
        "json" => Some(Format::Json),
        "yaml" | "yml" => Some(Format::Yaml),
        _ => None,
    }
}

/// Detects the format from the content. The extension only decides which parser reports a malformed JSON object.
pub fn detect_format(path: &Path, text: &str) -> Format {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let is_json = text.trim_start().starts_with('{')
        && (format_by_extension(path) == Some(Format::Json) || values.all(|value| value.is_ok()));
    if is_json { Format::Json } else { Format::Yaml }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Strips marks at the start of any line, as left by concatenating
/// files.
pub fn decode_text(bytes: Vec<u8>) -> Result<String, String> {
    let text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes).or_else(|error| with_legacy_comments(error.as_bytes()))?,
    };
    // YAML also ends lines with a lone CR, and kubectl accepts a comment right after a document marker.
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

/// Accepts bytes of another encoding, such as Latin-1, if they occur only in comments.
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
