//! Reads the invitation code that a user gives, and asks about its proposals.

use std::io::{self, BufRead, IsTerminal, Write};

use opus_config::{Config, MergedConfig, Sources, keys, layers::Values};
use opus_daemon::invite::{CodeError, Invite};

use super::{
    exit::Failure,
    join::without_invitations,
    output::{ask, note},
};

/// Maximum bytes that `join -` reads; the longest code has under 1,000.
const INPUT_BYTES_MAX: usize = 65_536;

/// Parses `code`, shows its proposals, and keeps only the accepted ones.
///
/// Errors: the code is invalid (exit 2).
pub(super) fn accept(code: &str, yes: bool) -> Result<Invite, Failure> {
    let mut invite = parse(code)?;
    confirm(
        &mut invite,
        yes,
        Sources::of_process(None, Values::new(), false),
    );
    Ok(invite)
}

pub(super) fn parse(code: &str) -> Result<Invite, Failure> {
    if code != "-" {
        return Ok(code.parse()?);
    }
    if io::stdin().is_terminal() {
        note("paste the code; Ctrl-D ends the input");
    }
    let mut input = io::stdin().lock();
    let mut bytes = Vec::new();
    // A terminal or a pipe may stay open after the code.
    loop {
        let count = bytes.write(input.fill_buf().unwrap_or_default())?;
        input.consume(count);
        opus_text::file::check_size(bytes.len() as u64, INPUT_BYTES_MAX).map_err(|error| {
            Failure::usage(format!("standard input has no invitation code; {error}"))
        })?;
        let text = match opus_text::decode(&bytes) {
            Ok(text) => text,
            // A read may end within a character.
            Err(_) if count > 0 => continue,
            Err(error) => return Err(Failure::usage(format!("standard input, {error}"))),
        };
        match text.parse() {
            Err(CodeError::Prefix | CodeError::Checksum) if count > 0 => {}
            parsed => return Ok(parsed?),
        }
    }
}

pub(super) fn confirm(invite: &mut Invite, yes: bool, sources: Sources) {
    let defaults = defaults(sources);
    let can_ask = io::stdin().is_terminal() && !yes;
    invite.proposals.retain(|proposal| {
        let lends_more = proposal.lends_more_than(&defaults);
        let default = defaults.value(&proposal.key()).filter(|_| lends_more);
        let remark = default.map(|it| format!(", which lends more than your default of {it}"));
        let need = proposal.unmet_need();
        let need = need.map(|it| format!(", which is below the {it} that a member needs"));
        let is_kept = yes || can_ask || !(lends_more || need.is_some());
        let remark = remark.or(need).unwrap_or_default();
        if is_kept {
            note(&format!("the invitation proposes {proposal}{remark}"));
        } else {
            note(&format!(
                "ignoring the proposal {proposal}{remark}; --yes accepts it"
            ));
        }
        is_kept
    });
    if can_ask && !invite.proposals.is_empty() && !ask("Accept these proposals?") {
        invite.proposals.clear();
        note("joining without the proposals");
    }
}

/// The settings that a proposal would replace. Flags and variables last for one run only.
fn defaults(sources: Sources) -> MergedConfig {
    let mut sources = without_invitations(sources);
    sources.flags.retain(|key, _| *key == keys::PROFILE.key);
    sources
        .variables
        .retain(|name, _| *name == keys::PROFILE.variable());
    let (lenient, _) = opus_config::load_leniently(&sources);
    sources.flags.insert(keys::DATA_DIR.key, "/dev/null".into());
    sources.strict = false;
    Config::load(&sources).map_or(lenient, |(_, merged)| merged)
}
