// SPDX-License-Identifier: Apache-2.0
//! Build information as string literals: version, git commit and compiler.
//!
//! These are macros, not a build script, so that a commit alone rebuilds nothing. A program reports the state of the checkout
//! at the time it was last compiled. Outside a git checkout the commit is `unknown`.

use std::process::Command;

use proc_macro::{Literal, TokenStream, TokenTree};

// Cargo recompiles this crate, and so the programs, when a variable that it reads changes. Release builds set this one to the
// checkout's version, because they must not report an earlier commit.
const _: Option<&str> = option_env!("CULVERT_CHECKOUT");

/// What `--version` prints after the program's name: `1.2.3 (commit 1a2b3c4d5e6f)`, with `, modified` after the commit if
/// tracked files differ from it.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let modified = match status() {
        "Modified" => ", modified",
        _ => "",
    };
    let version = env!("CARGO_PKG_VERSION");
    literal(&format!("{version} (commit {:.12}{modified})", commit()))
}

/// The full commit hash.
#[proc_macro]
pub fn git_revision(_: TokenStream) -> TokenStream {
    literal(&commit())
}

/// `Clean`, `Modified` or `Unknown`, as in Istio's `BuildStatus`.
#[proc_macro]
pub fn build_status(_: TokenStream) -> TokenStream {
    literal(status())
}

/// The output of `rustc --version`.
#[proc_macro]
pub fn rust_version(_: TokenStream) -> TokenStream {
    let version = output(Command::new("rustc").arg("--version"));
    literal(version.as_deref().unwrap_or("unknown"))
}

fn commit() -> String {
    git(&["rev-parse", "HEAD"]).unwrap_or_else(|| "unknown".to_owned())
}

fn status() -> &'static str {
    match git(&["status", "--porcelain", "--untracked-files=no"]).as_deref() {
        Some("") => "Clean",
        Some(_) => "Modified",
        None => "Unknown",
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    // An explicit --git-dir keeps git from finding an unrelated repository above an unpacked source archive.
    output(
        Command::new("git")
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
            .args(["--git-dir=.git", "--no-optional-locks"])
            .args(arguments),
    )
}

/// Standard output, trimmed; `None` if the program is missing or fails.
fn output(command: &mut Command) -> Option<String> {
    let output = command.output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn literal(text: &str) -> TokenStream {
    TokenTree::Literal(Literal::string(text)).into()
}
