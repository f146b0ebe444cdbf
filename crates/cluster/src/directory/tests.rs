// SPDX-License-Identifier: Apache-2.0
//! The files that the directory source accepts, and the steps of its scanner.

use std::fs;

use kinds::{Document, Documents};

use super::{Changes, DirectoryScanner};

const A: &str = "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: a\n";
const B: &str = r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "b"}}"#;

fn names(documents: &Documents) -> Vec<&str> {
    documents.objects.iter().map(Document::name).collect()
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let units = [0xfeff].into_iter().chain(text.encode_utf16());
    units.flat_map(unit).collect()
}

#[tokio::test]
async fn loader_and_directory_source_read_every_format_that_kubectl_reads() {
    let yaml = format!("{A}---\n{B}\n");
    let json_a = B.replace("\"b\"", "\"a\"");
    let list = format!(r#"{{"apiVersion": "v1", "kind": "List", "items": [{json_a}, {B}]}}"#);
    let forms: [(&str, Vec<u8>); 14] = [
        ("cr.yaml", yaml.replace('\n', "\r").into()),
        ("marker.yaml", format!("---# a\n{A}---# b\n{B}").into()),
        ("latin1.yaml", [b"# caf\xe9\n", yaml.as_bytes()].concat()),
        ("crlf.yaml", yaml.replace('\n', "\r\n").into()),
        ("little.yaml", utf16(&yaml, u16::to_le_bytes)),
        ("big.yml", utf16(&yaml, u16::to_be_bytes)),
        ("joined.yaml", format!("\u{feff}{A}---\n\u{feff}{B}").into()),
        (
            "empty.yaml",
            format!("---\n---\n# none\n---\n{yaml}---\n").into(),
        ),
        ("UPPER.YAML", yaml.clone().into()),
        ("yaml.json", yaml.clone().into()),
        ("mark.JSON", format!("\u{feff}{list}").into()),
        ("stream.json", format!("{json_a}\n{B}\n").into()),
        ("stream.yaml", format!("{json_a}{B}").into()),
        ("flow.yaml", format!("{json_a}\n---\n{B}").into()),
    ];
    for (name, contents) in forms {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("sub")).unwrap();
        fs::write(directory.path().join("sub").join(name), contents).unwrap();
        for editor_file in [
            ".x.yaml.swp",
            "x.yaml~",
            "#x.yaml#",
            ".#x.yaml",
            "README.md",
        ] {
            fs::write(directory.path().join(editor_file), b"\xff{").unwrap();
        }
        let read = Documents::read([directory.path()]);
        assert_eq!(
            (names(&read), &*read.problems),
            (vec!["a", "b"], &[][..]),
            "{name}"
        );
        let batch = crate::Directory::open(directory.path())
            .unwrap()
            .next()
            .await;
        assert_eq!(
            (batch.events.into_iter().count(), batch.problems),
            (2, vec![]),
            "{name}"
        );
    }
}

#[tokio::test]
async fn files_that_are_parsed_in_parallel_keep_their_order_errors_and_snapshots() {
    const FILES: usize = 3 * super::MIN_FILES_PER_THREAD;
    let directory = tempfile::tempdir().unwrap();
    let snapshots = tempfile::tempdir().unwrap();
    let write = |number: usize, text: &str| {
        fs::write(directory.path().join(format!("{number:03}.yaml")), text).unwrap()
    };
    let start = async || {
        let source =
            crate::Directory::open_persistent(directory.path(), snapshots.path().to_owned());
        let batch = source.unwrap().next().await;
        let files = batch
            .problems
            .iter()
            .map(|problem| problem.file.display().to_string());
        (
            batch.events.into_iter().count(),
            Vec::from_iter(files).join(" "),
        )
    };

    // The last file repeats the first.
    for number in 0..=FILES {
        write(
            number,
            &A.replace("name: a", &format!("name: a{}", number % FILES)),
        );
    }
    assert_eq!(start().await, (FILES, format!("{FILES}.yaml")));

    write(7, "{");
    assert_eq!(start().await, (FILES, format!("007.yaml {FILES}.yaml")));
}

/// Deletes a file with two objects, and later writes one of them to another file. Only the other may be deleted.
fn assert_survives_a_rewrite(in_between: impl FnOnce(&mut DirectoryScanner)) {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let (closed, _open) = std::io::pipe().unwrap();
    let mut scanner = DirectoryScanner::new(directory.path().to_owned(), closed, None).unwrap();
    fs::write(path("old.yaml"), format!("{A}---\n{B}")).unwrap();
    scanner.scan(&Changes::everything());
    scanner.manifests.commit().unwrap();

    fs::remove_file(path("old.yaml")).unwrap();
    scanner.scan(&Changes::everything());
    in_between(&mut scanner);
    fs::write(path("new.yaml"), A).unwrap();
    scanner.confirm_deletions().unwrap();

    let events = Vec::from_iter(scanner.manifests.commit().unwrap().events);
    assert!(
        matches!(&events[..], [kinds::Event::Deleted(key)] if key.name == "b"),
        "{events:?}"
    );
}

#[test]
fn an_object_stays_if_its_new_file_is_written_after_the_old_one_was_deleted() {
    assert_survives_a_rewrite(|_| {});
}

#[test]
fn an_object_stays_while_the_whole_directory_is_replaced() {
    assert_survives_a_rewrite(|scanner| {
        fs::remove_dir(&scanner.root).unwrap();
        scanner.scan(&Changes::everything());
        fs::create_dir(&scanner.root).unwrap();
    });
}
