// SPDX-License-Identifier: Apache-2.0
//! Accepts the shared options before a command too, as kubectl does.

use std::ffi::OsString;

use clap::{Command, Parser};

const LAB: &str = "--lab";
const WITH_VALUE: [&str; 8] = [
    "-n",
    "--namespace",
    "-o",
    "--output",
    "--context",
    "--kubeconfig",
    "--kubectl",
    "--system-namespace",
];
const WITHOUT_VALUE: [&str; 3] = ["-A", "--all-namespaces", LAB];

pub(crate) fn parse<P: Parser>(words: Vec<OsString>) -> Result<P, clap::Error> {
    let mut words = options_last(&P::command(), words);
    P::try_parse_from(&words).or_else(|error| {
        // The word after --lab is the lab's name only if it can be nothing else.
        let has_name =
            |pair: &[OsString]| pair[0] == LAB && !pair[1].as_encoded_bytes().starts_with(b"-");
        let Some(index) = words.windows(2).position(has_name) else {
            return Err(error);
        };
        let name = words.remove(index + 1);
        words[index] = with_value(LAB, name);
        P::try_parse_from(words).map_err(|_| error)
    })
}

/// Moves the options that precede a command's name behind it.
fn options_last(mut command: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let mut rest = words.into_iter().peekable();
    let mut names = Vec::from_iter(rest.next());
    let mut options = Vec::new();
    while command.has_subcommands()
        && let Some(word) = rest.next()
    {
        let text = word.to_string_lossy().into_owned();
        if let Some(subcommand) = command.find_subcommand(&word) {
            command = subcommand;
            names.push(word);
        } else if WITH_VALUE.contains(&&*text) {
            options.extend([word].into_iter().chain(rest.next()));
        } else if text == LAB
            && let Some(name) = rest.next_if(|next| {
                command.find_subcommand(next).is_none()
                    && !next.as_encoded_bytes().starts_with(b"-")
            })
        {
            options.push(with_value(LAB, name));
        } else if WITH_VALUE
            .iter()
            .chain(&WITHOUT_VALUE)
            .any(|option| text.starts_with(option))
        {
            options.push(word);
        } else {
            options.push(word);
            break;
        }
    }
    names.into_iter().chain(options).chain(rest).collect()
}

fn with_value(option: &str, value: OsString) -> OsString {
    OsString::from_iter([option.into(), "=".into(), value])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> String {
        let words = ["ambient"]
            .into_iter()
            .chain(line.split(' '))
            .map(OsString::from);
        format!("{:?}", parse::<crate::Arguments>(words.collect()).unwrap())
    }

    #[test]
    fn an_option_means_the_same_in_any_position() {
        for (line, usual) in [
            (
                "--context east -n check -oyaml ps services",
                "ps services --context east -n check -o yaml",
            ),
            (
                "-A waypoint --context=east list",
                "waypoint list -A --context east",
            ),
            (
                "migrate linkerd -n shop -f a",
                "migrate linkerd -f a -n shop",
            ),
            ("--lab check", "check --lab"),
            ("--lab second check", "check --lab=second"),
            ("check --lab second", "check --lab=second"),
            ("ps --lab services", "ps services --lab"),
        ] {
            assert_eq!(parsed(line), parsed(usual), "{line}");
        }
    }
}
