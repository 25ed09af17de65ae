//! The options that become part of a release. An update keeps each until an option removes it.

use std::path::PathBuf;

use opus_apps::ContentKind;
use opus_content::{PackageOptions, SecretKind};
use opus_fetch::manifest::Index;

use crate::{
    exit::Failure,
    output::{note, warn},
    variables::{self, Variables},
};

/// Size of the options that a spec records, bytes. Overflow: [`MORE_VARIABLES`] replaces the rest.
const RECORD_BYTES_MAX: usize = 1 << 10;
/// In a record, the variables whose names are not known.
const MORE_VARIABLES: &str = "--env (and others)";
const SPA: &str = "--spa";
const DOTFILES: &str = "--dotfiles";

#[derive(Debug, Default, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(super) struct ReleaseArgs {
    /// Answer unknown paths of a site with index.html. Updates keep it
    #[arg(long)]
    spa: bool,
    /// End --spa
    #[arg(long, conflicts_with = "spa")]
    no_spa: bool,
    /// Include names that begin with a dot, except .git, .hg, .svn and .env. Updates keep it
    #[arg(long)]
    dotfiles: bool,
    /// End --dotfiles
    #[arg(long, conflicts_with = "dotfiles")]
    no_dotfiles: bool,
    /// Set a variable for a component; every node can read it. Updates keep it; none removes all
    /// earlier ones
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_env)]
    env: Vec<EnvArg>,
    /// Like --env, for each line of an .env file. For secrets, use secret import
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Remove a variable
    #[arg(long, value_name = "KEY")]
    unset_env: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum EnvArg {
    Set(String, String),
    Clear,
}

/// What a command line asks for, with the content of its files.
#[derive(Debug)]
pub(super) struct GivenOptions<'a> {
    args: &'a ReleaseArgs,
    variables: Variables,
}

impl ReleaseArgs {
    pub(super) fn read(&self) -> Result<GivenOptions<'_>, Failure> {
        let mut variables = Variables::new();
        for path in &self.env_file {
            variables.extend(variables::read_file(path)?);
            note(&format!(
                "every node can read the values of {}; secrets belong in `opus-node secret import`",
                path.display()
            ));
        }
        for argument in &self.env {
            if let EnvArg::Set(name, value) = argument {
                if variables::has_file_syntax(value) {
                    warn(&format!(
                        "{name} keeps its quotes, spaces and comment; --env-file would remove them"
                    ));
                }
                variables.insert(name.clone(), value.clone());
            }
        }
        variables.retain(|name, _| !self.unset_env.contains(name));

        for (name, value) in &variables {
            if SecretKind::of("", value.as_bytes()) == Some(SecretKind::PrivateKey) {
                let message = format!("{name} is a private key, which every node could read");
                let help = format!("deploy with --state, then: opus-node secret set APP {name}");
                return Err(Failure::failed(message).help(help));
            }
        }
        Ok(GivenOptions {
            args: self,
            variables,
        })
    }
}

impl GivenOptions<'_> {
    /// The options of a first release.
    pub(super) fn alone(&self) -> PackageOptions {
        PackageOptions {
            is_spa: self.args.spa,
            env: self.variables.clone().into_iter().collect(),
            has_dotfiles: self.args.dotfiles,
        }
    }

    /// The options of an update of the same `kind`. `recorded` is from the live spec, and `index`
    /// from the live release, if it can be read.
    ///
    /// Errors: the values of variables that must stay are not known.
    pub(super) fn after(
        &self,
        kind: ContentKind,
        recorded: &[String],
        index: Option<&Index>,
    ) -> Result<PackageOptions, Failure> {
        let had = |flag| recorded.iter().any(|option| option == flag);
        let is_kept = |name: &str| {
            !self.variables.contains_key(name)
                && !self.args.unset_env.iter().any(|gone| gone == name)
        };

        let mut options = self.alone();
        if kind == ContentKind::Site {
            options.is_spa |= !self.args.no_spa && index.map_or(had(SPA), |index| index.is_spa);
            options.has_dotfiles |= !self.args.no_dotfiles && had(DOTFILES);
            return Ok(options);
        }
        if self.args.env.contains(&EnvArg::Clear) {
            return Ok(options);
        }

        let Some(index) = index else {
            let names = recorded
                .iter()
                .filter_map(|option| option.strip_prefix("--env "));
            let names: Vec<_> = names.filter(|name| is_kept(name)).collect();
            return if names.is_empty() {
                Ok(options)
            } else {
                Err(unknown_values(&names))
            };
        };
        let kept = index.env.iter().filter(|(name, _)| is_kept(name)).cloned();
        let all: Variables = kept.chain(options.env).collect();
        options.env = all.into_iter().collect();
        Ok(options)
    }
}

/// Describes `options` for the spec, which every node has. It names variables without their values.
pub(super) fn record_of(options: &PackageOptions) -> Vec<String> {
    let mut record = Vec::new();
    record.extend(options.is_spa.then(|| SPA.to_owned()));
    record.extend(options.has_dotfiles.then(|| DOTFILES.to_owned()));

    for (name, _) in &options.env {
        let option = format!("--env {name}");
        if record.concat().len() + option.len() + MORE_VARIABLES.len() > RECORD_BYTES_MAX {
            record.push(MORE_VARIABLES.to_owned());
            break;
        }
        record.push(option);
    }
    record
}

/// The record for a return to the release of `index`, which does not show `--dotfiles`.
pub(super) fn record_after_rollback(recorded: &[String], index: &Index) -> Vec<String> {
    record_of(&PackageOptions {
        is_spa: index.is_spa,
        env: index.env.clone(),
        has_dotfiles: recorded.iter().any(|option| option == DOTFILES),
    })
}

fn unknown_values(names: &[&str]) -> Failure {
    let message = format!(
        "this update would lose {}, because this user cannot read the live release at this node",
        names.join(", ")
    );
    let help = "give all variables again, after --env none; or deploy at a holder, as its user";
    Failure::failed(message).unchanged().help(help)
}

fn parse_env(text: &str) -> Result<EnvArg, &'static str> {
    if text == "none" {
        return Ok(EnvArg::Clear);
    }
    variables::parse_argument(text).map(|(name, value)| EnvArg::Set(name, value))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn parse(line: &str) -> ReleaseArgs {
        let command = ReleaseArgs::augment_args(clap::Command::new("").no_binary_name(true));
        let matches = command.get_matches_from(line.split_whitespace());
        ReleaseArgs::from_arg_matches(&matches).unwrap()
    }

    /// The variables after an update of a component that has `A=1` and `B=2`.
    fn update(line: &str, is_readable: bool) -> Result<String, Failure> {
        let args = parse(line);
        let index = Index {
            env: vec![("A".into(), "1".into()), ("B".into(), "2".into())],
            ..Index::default()
        };

        let recorded = record_after_rollback(&[], &index);
        let index = is_readable.then_some(&index);
        let options = args.read()?.after(ContentKind::Wasm, &recorded, index)?;
        let pairs = options.env.iter().map(|(name, value)| name.clone() + value);
        Ok(pairs.collect())
    }

    #[test]
    fn update_keeps_variables_or_refuses_without_their_values() {
        for (line, expected, needs_values) in [
            ("", "A1B2", true),
            ("--env B=old --env B=3 --env C=4", "A1B3C4", true),
            ("--unset-env A", "B2", true),
            ("--unset-env A --env B=3", "B3", false),
            ("--env C=4 --env none", "C4", false),
        ] {
            assert_eq!(update(line, true).unwrap(), expected);
            let unread = update(line, false).ok();
            assert_eq!(unread.as_deref(), (!needs_values).then_some(expected));
        }
    }

    #[test]
    fn full_record_shows_that_it_lacks_names() {
        let env = (0..200).map(|number| (format!("NAME_{number}"), String::new()));
        let record = record_of(&PackageOptions {
            env: env.collect(),
            ..PackageOptions::default()
        });
        assert!(record.concat().len() <= RECORD_BYTES_MAX);
        assert_eq!(record.last().unwrap(), MORE_VARIABLES);
    }
}
