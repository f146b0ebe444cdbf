// SPDX-License-Identifier: Apache-2.0
//! `file://`.

use std::os::unix::net::UnixListener;

use super::*;

#[tokio::test]
async fn a_file_is_read_each_time_within_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("m.wasm");
    let url = format!("file://{}", path.display());
    let fetcher = Fetcher::new(config());
    for content in [module("a"), module_of_size(LIMIT)] {
        std::fs::write(&path, &content).unwrap();
        let matching = pinned(&url, &sha256(&content));
        assert_eq!(bytes(&fetcher, &matching).await.as_ref(), Ok(&content));
        assert_eq!(bytes(&fetcher, &source(&url)).await, Ok(content));
    }
    let other = bytes(&fetcher, &pinned(&url, &sha256(b""))).await;
    assert!(matches!(other, Err(FetchError::Digest { .. })));
    std::fs::write(&path, module_of_size(LIMIT + 1)).unwrap();
    let large = bytes(&fetcher, &source(&url)).await;
    assert_eq!(large, Err(FetchError::TooLarge(LIMIT)));
}

#[tokio::test]
async fn nothing_is_revealed_about_a_file_that_is_no_module() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("small"), "hush").unwrap();
    std::fs::write(dir.path().join("large"), "hush".repeat(LIMIT)).unwrap();
    std::fs::create_dir(dir.path().join("directory")).unwrap();
    let _socket = UnixListener::bind(dir.path().join("socket")).unwrap();
    for (name, expected) in [
        ("small", "the content is not a Wasm module"),
        ("large", "the content is not a Wasm module"),
        (
            "socket",
            "cannot read the file DIR/socket: not a regular file",
        ),
        (
            "directory",
            "cannot read the file DIR/directory: not a regular file",
        ),
        ("missing", "cannot read the file DIR/missing: no such file"),
    ] {
        let url = format!("file://{}/{name}", dir.path().display());
        let result = bytes(&Fetcher::new(config()), &pinned(&url, &sha256(b""))).await;
        let expected = expected.replace("DIR", dir.path().to_str().unwrap());
        assert_eq!(result.unwrap_err().to_string(), expected);
    }
}
