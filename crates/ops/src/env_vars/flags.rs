// SPDX-License-Identifier: Apache-2.0
//! Parses the flags of a table. A flag sets its variable, so the reader sees only variables.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};

use super::table::{Syntax, Variable, help};

/// The command line of a daemon that has flags.
pub struct CommandLine {
    /// Its name and version, as `--version` prints them.
    pub name: (&'static str, &'static str),
    /// The start of the help page.
    pub usage: &'static str,
    /// Its settings.
    pub table: &'static [Variable],
}

impl CommandLine {
    /// The environment of this process, with its flags applied. Exits with 0 after `--help` or `--version`, and with 2
    /// on a syntax error.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let variables = self.apply(std::env::args_os().skip(1), environment());
        variables.unwrap_or_else(|error| error.exit())
    }

    /// Overrides `variables` with the flags in `arguments`, which do not include the program's name.
    ///
    /// # Errors
    /// On a syntax error, `--help` or `--version`.
    pub fn apply(
        &self,
        arguments: impl IntoIterator<Item = impl Into<OsString> + Clone>,
        mut variables: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, clap::Error> {
        let matches = Command::new(self.name.0)
            .version(crate::version::full(self.name.1))
            .no_binary_name(true)
            .override_help(help(self.usage, self.table))
            .args(self.table.iter().filter_map(argument))
            .try_get_matches_from(arguments)?;
        for name in matches.ids().map(clap::Id::as_str) {
            let values = matches.get_many::<String>(name).into_iter().flatten();
            let values: Vec<&str> = values.map(String::as_str).collect();
            variables.insert(name.to_owned(), values.join(","));
        }
        Ok(variables)
    }
}

fn argument(variable: &Variable) -> Option<Arg> {
    let flag = Arg::new(variable.name).long(variable.flag?);
    Some(match variable.syntax {
        Syntax::Yaml => flag.allow_hyphen_values(true),
        Syntax::List => flag.action(ArgAction::Append),
        Syntax::Text | Syntax::OneOf(_) => flag,
    })
}

/// The environment of this process, without variables that are not UTF-8.
pub(crate) fn environment() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env_vars::{Reader, variable};

    const DEMO: CommandLine = CommandLine {
        name: ("demo", "1"),
        usage: "usage: demo",
        table: &[
            variable("MODE", "a", "Mode")
                .flag("mode")
                .syntax(Syntax::OneOf(&["a", "b"])),
            variable("ITEMS", "", "Items")
                .flag("items")
                .syntax(Syntax::List),
            variable("RULES", "", "Rules")
                .flag("rules")
                .syntax(Syntax::Yaml),
            variable("WAIT", "5s", "Wait"),
        ],
    };

    fn apply(
        arguments: &[&str],
        pairs: &[(&str, &str)],
    ) -> Result<BTreeMap<String, String>, clap::Error> {
        DEMO.apply(
            arguments,
            pairs
                .iter()
                .map(|&(name, value)| (name.into(), value.into()))
                .collect(),
        )
    }

    #[test]
    fn flags_override_variables() {
        let arguments = ["--mode=b", "--items=x, y", "--items=z", "--rules", "- r"];
        let variables = apply(&arguments, &[("MODE", "a"), ("WAIT", "1d")]).unwrap();
        let mut reader = Reader::new(DEMO.table, &variables);
        assert_eq!(reader.choice("MODE"), "b");
        assert_eq!(reader.list("ITEMS"), ["x", "y", "z"]);
        assert_eq!(reader.required("RULES"), "- r");
        assert_eq!(reader.duration("WAIT").as_secs(), 86_400);

        let variables = apply(&[], &[("WAIT", "1.5s")]).unwrap();
        assert_eq!(
            Reader::new(DEMO.table, &variables)
                .duration("WAIT")
                .as_millis(),
            1_500
        );
    }

    #[test]
    fn errors_name_the_flag_and_the_variable() {
        let variables = apply(&["--mode=c"], &[("WAIT", "soon")]).unwrap();
        let mut reader = Reader::new(DEMO.table, &variables);
        assert_eq!(reader.choice("MODE"), "a");
        assert_eq!(reader.duration("WAIT").as_secs(), 5);
        assert!(reader.are_valid(&["ITEMS"]) && !reader.are_valid(&["ITEMS", "MODE"]));
        assert_eq!(
            reader.finish().unwrap_err().to_string(),
            "the configuration has 2 error(s):\n  --mode (MODE): \"c\" is not one of a, b\n  \
             WAIT: \"soon\" is not a duration such as 500ms, 5s, 10m or 24h"
        );
    }

    #[test]
    fn help_exits_with_0_and_a_syntax_error_with_2() {
        let exit = |arguments| apply(arguments, &[]).unwrap_err();
        assert_eq!(exit(&["--invalid"]).exit_code(), 2);
        assert_eq!(exit(&["--mode=a", "--mode=b"]).exit_code(), 2);
        let version = if crate::version::IS_OPTIMIZED {
            "demo 1\n"
        } else {
            "demo 1, evaluation build\n"
        };
        assert_eq!(exit(&["-V"]).to_string(), version);
        assert_eq!(exit(&["-h"]).exit_code(), 0);
        let page = exit(&["--help"]).to_string();
        for line in [
            "Mode [possible values: a, b] [env: MODE] [default: a]\n",
            "Wait [5s]\n",
        ] {
            assert!(page.contains(line), "{page}");
        }
    }
}
