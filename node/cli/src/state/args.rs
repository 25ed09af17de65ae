//! The subcommands of `state` and `secret`, and their options.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Subcommand};
use opus_apps::{STATE_BYTES_MAX, pasted};
use opus_config::units;

const DAY_MS: u64 = 86_400_000;
/// A longer bound would mean `any`.
const STALENESS_MS_MAX: u64 = 365 * DAY_MS;

/// The value of `--staleness`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Staleness {
    Ms(u64),
    Any,
}

/// Options of `state`.
#[derive(Args, Debug)]
pub(crate) struct StateArgs {
    #[command(subcommand)]
    pub(super) command: StateCommand,
}

impl StateArgs {
    /// Whether the subcommand prints nodes, and no keys or values of the store.
    pub(crate) const fn is_about_hosts(&self) -> bool {
        matches!(
            self.command,
            StateCommand::Create(_) | StateCommand::Show(_) | StateCommand::Restore(_)
        )
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum StateCommand {
    /// Create a store, or change its hosts or options
    Create(NewStoreArgs),
    /// Print the value of a key
    Get(GetArgs),
    /// Store a value
    Set(PutArgs),
    /// Remove a key, or all keys with a prefix
    Delete(DeleteArgs),
    /// Add to a counter, and print the sum
    Add(AddArgs),
    /// List the keys, in order
    List(ListArgs),
    /// Show a store's size and hosts
    Show(StoreAccessArgs),
    /// Save all keys and secrets, for state restore
    Export(ExportArgs),
    /// Replace a store with an export
    Restore(ImportArgs),
}

/// Options of `secret`.
#[derive(Args, Debug)]
pub(crate) struct SecretArgs {
    #[command(subcommand)]
    pub(super) command: SecretCommand,
}

#[derive(Debug, Subcommand)]
pub(super) enum SecretCommand {
    /// Set a secret from standard input. The component gets it as a variable
    Set(NamedSecretArgs),
    /// Set a secret for each variable of an .env file. Other secrets stay
    Import(SecretFileArgs),
    /// Remove a secret
    Delete(NamedSecretArgs),
    /// List the names of the secrets
    List(StoreOwnerArgs),
}

/// The options of a store that updates keep.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct StoreOptions {
    /// Maximum age of the store's reads: 0, a time such as 500ms or 10s, or any [default: 0, or as
    /// before]
    #[arg(long, value_name = "TIME", value_parser = parse_staleness)]
    pub(crate) staleness: Option<Staleness>,
    /// Quota of the store, up to 1 GiB [default: 64 MiB, or as before]
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    pub(crate) state_max: Option<u64>,
}

#[derive(Args, Debug)]
pub(super) struct NewStoreArgs {
    /// Name of the application; a service is deployed if there is none
    pub(super) name: String,
    /// Node that keeps the store, and can read and forge it; repeat it for up to 7 [default: this
    /// node, or as before]
    #[arg(long, value_name = "PEER")]
    pub(super) host: Vec<String>,
    #[command(flatten)]
    pub(super) options: StoreOptions,
    /// Key file of the owner; created if missing
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
    /// If the name has another owner, make a namesake that only its full name reaches
    #[arg(long)]
    pub(super) separate: bool,
}

/// A store, for its owner or for the holder of a permit.
#[derive(Args, Debug)]
pub(super) struct StoreAccessArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Key file of the owner [default: the one that deploy creates, if it exists]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
    /// Permit from app permit --role read|write; the node remembers it
    #[arg(long, value_name = "PERMIT")]
    pub(super) permit: Option<String>,
}

/// A store, for its owner alone.
#[derive(Args, Debug)]
pub(super) struct StoreOwnerArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Key file of the owner [default: the one that deploy creates]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
    /// Accepted, so that the refusal can say why a permit is not enough.
    #[arg(long, hide = true)]
    pub(super) permit: Option<String>,
}

#[derive(Args, Debug)]
pub(super) struct ReadOptions {
    /// Bucket of the keys [default: default]
    #[arg(long, value_name = "NAME")]
    pub(super) bucket: Option<String>,
    /// Read this host's copy, however old
    #[arg(long)]
    pub(super) local: bool,
}

#[derive(Args, Debug)]
pub(super) struct GetArgs {
    #[command(flatten)]
    pub(super) store: StoreAccessArgs,
    /// The key
    #[arg(value_name = "KEY", allow_negative_numbers = true)]
    pub(super) entry: String,
    #[command(flatten)]
    pub(super) read: ReadOptions,
}

#[derive(Args, Debug)]
pub(super) struct ListArgs {
    #[command(flatten)]
    pub(super) store: StoreAccessArgs,
    /// List only the keys that begin with this
    #[arg(allow_negative_numbers = true)]
    pub(super) prefix: Option<String>,
    #[command(flatten)]
    pub(super) read: ReadOptions,
}

#[derive(Args, Debug)]
pub(super) struct WriteArgs {
    #[command(flatten)]
    pub(super) store: StoreAccessArgs,
    /// The key
    #[arg(value_name = "KEY", allow_negative_numbers = true)]
    pub(super) entry: String,
    /// Bucket of the key [default: default]
    #[arg(long, value_name = "NAME")]
    pub(super) bucket: Option<String>,
    /// Only if the key has this revision, from state get --json; 0 means absent
    #[arg(long, value_name = "N")]
    pub(super) if_rev: Option<u64>,
}

#[derive(Args, Debug)]
pub(super) struct DeleteArgs {
    #[command(flatten)]
    pub(super) write: WriteArgs,
    /// Remove all keys that begin with KEY, at once
    #[arg(long, conflicts_with = "if_rev")]
    pub(super) prefix: bool,
}

#[derive(Args, Debug)]
pub(super) struct PutArgs {
    #[command(flatten)]
    pub(super) write: WriteArgs,
    /// The value, up to 256 KiB; - reads standard input
    #[arg(allow_negative_numbers = true)]
    pub(super) value: OsString,
}

#[derive(Args, Debug)]
pub(super) struct AddArgs {
    #[command(flatten)]
    pub(super) write: WriteArgs,
    /// A whole number, which may be negative; - reads standard input
    #[arg(default_value = "1", allow_negative_numbers = true)]
    pub(super) value: OsString,
}

#[derive(Args, Debug)]
pub(super) struct ExportArgs {
    #[command(flatten)]
    pub(super) store: StoreOwnerArgs,
    /// The file to write, which only you can read; - is standard output
    #[arg(long, value_name = "FILE", default_value = "-")]
    pub(super) out: PathBuf,
    /// Ask this host alone, which needs no majority, but may lack the last writes
    #[arg(long, value_name = "PEER")]
    pub(super) from: Option<String>,
}

#[derive(Args, Debug)]
pub(super) struct ImportArgs {
    /// Application, as name or name.owner; a service is deployed if there is none
    pub(super) app: String,
    /// A file from state export; - reads standard input
    pub(super) file: PathBuf,
    /// Node that keeps the restored store, and can read and forge it; repeat it for up to 7
    #[arg(long, value_name = "PEER", required = true)]
    pub(super) host: Vec<String>,
    #[command(flatten)]
    pub(super) options: StoreOptions,
    /// Replace the store. Without this, only check the file, and say what would be lost
    #[arg(long)]
    pub(super) yes: bool,
    /// Key file of the owner [default: the one that deploy creates]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(super) struct NamedSecretArgs {
    #[command(flatten)]
    pub(super) store: StoreOwnerArgs,
    /// Name of the variable
    #[arg(value_name = "NAME")]
    pub(super) variable: String,
}

#[derive(Args, Debug)]
pub(super) struct SecretFileArgs {
    #[command(flatten)]
    pub(super) store: StoreOwnerArgs,
    /// A file with lines of the form NAME=VALUE; - reads standard input
    #[arg(default_value = "-")]
    pub(super) file: PathBuf,
}

fn parse_staleness(text: &str) -> Result<Staleness, &'static str> {
    const FORM: &str = "must be 0, any, or a time with the unit ms, s, m, h or d, as in 10s";

    let text = pasted::bare(text).to_ascii_lowercase();
    if text == "any" {
        return Ok(Staleness::Any);
    }

    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit_ms = match &text[number.len()..] {
        "" if number == "0" => 0,
        "ms" => 1,
        "s" | "sec" | "second" | "seconds" => 1_000,
        "m" | "min" | "minute" | "minutes" => 60_000,
        "h" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => DAY_MS,
        _ => return Err(FORM),
    };

    let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
    let digits: u32 = format!("{whole}{fraction}").parse().map_err(|_| FORM)?;
    let places = u32::try_from(fraction.len()).map_err(|_| FORM)?;
    // Rounding down keeps the promise.
    let ms = u64::from(digits) * unit_ms / 10_u64.checked_pow(places).ok_or(FORM)?;
    if ms > STALENESS_MS_MAX {
        return Err("must be at most 365d; for no bound, write any");
    }
    Ok(Staleness::Ms(ms))
}

fn parse_quota(text: &str) -> Result<u64, String> {
    let bytes = units::size(text).map_err(|error| format!("{error}; write it like 64MiB"))?;
    if !(1..=STATE_BYTES_MAX).contains(&bytes) {
        return Err("must be from 1 byte to 1 GiB".to_owned());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_staleness_in_all_units() {
        for (text, ms) in [
            ("0", 0),
            ("0s", 0),
            ("250ms", 250),
            ("1.5 s", 1_500),
            ("2MIN", 120_000),
            ("1d", DAY_MS),
        ] {
            assert_eq!(parse_staleness(text), Ok(Staleness::Ms(ms)), "{text}");
        }
        assert_eq!(parse_staleness(" Any"), Ok(Staleness::Any));
    }

    #[test]
    fn rejects_staleness_without_a_unit_or_beyond_its_range() {
        for text in ["", "10", "-1s", "s", "1,5s", "1e3s", "366d", "99999999999d"] {
            assert!(parse_staleness(text).is_err(), "{text}");
        }
    }

    #[test]
    fn quota_ends_at_one_gib() {
        assert_eq!(parse_quota("1 GiB"), Ok(STATE_BYTES_MAX));
        for text in ["0", "1025MiB", "none", "64M"] {
            assert!(parse_quota(text).is_err(), "{text}");
        }
    }
}
