//! `secret set`, `import`, `delete` and `list`. No command prints a secret's value.

use std::path::Path;

use bytes::Bytes;
use opus_ipc::message::state::{
    CALL_BYTES_MAX, CALL_KEYS_MAX, KEY_BYTES_MAX, StateSetSecret, StateShow, VALUE_BYTES_MAX,
};
use opus_text::terminal;
use serde_json::json;

use super::{
    args::{NamedSecretArgs, SecretFileArgs, StoreOwnerArgs},
    handle::StoreHandle,
    input::{Echo, read_input},
};
use crate::{
    args::Global,
    exit::{Exit, Failure},
    output::{Output, warn},
    variables::{self, Variables},
};

pub(super) async fn set(
    global: &Global,
    args: &NamedSecretArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    check_name(&args.variable)?;
    let store = StoreHandle::own(global, &args.store).await?;
    let value = accept_secret(&read_input("the secret", Echo::Hidden)?)?;

    write(&store, &args.variable, Some(value)).await?;
    conclude(&store, &args.variable, "set", output)
}

/// Checks the whole file before the first write.
pub(super) async fn import(
    global: &Global,
    args: &SecretFileArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let store = StoreHandle::own(global, &args.store).await?;
    let secrets = if args.file == Path::new("-") {
        variables::parse_file(&read_input("the variables", Echo::Hidden)?, &args.file)?
    } else {
        variables::read_file(&args.file)?
    };
    check_room(&secrets, &names(&store).await?).map_err(Failure::unchanged)?;

    for (done, (name, value)) in secrets.iter().enumerate() {
        let written = write(&store, name, Some(value.clone().into())).await;
        written.map_err(|mut failure| {
            let all = secrets.len();
            failure.message = format!("{name}: {}; {done} of {all} are set", failure.message);
            failure
        })?;
    }

    let names: Vec<_> = secrets.keys().collect();
    output.done(&json!({"app": store.app, "secrets": names}), |to| {
        (names.iter()).try_for_each(|name| writeln!(to, "the secret {name} is set"))
    })
}

pub(super) async fn delete(
    global: &Global,
    args: &NamedSecretArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let store = StoreHandle::own(global, &args.store).await?;
    let name = &args.variable;
    // The list may be a moment old, so it does not decide.
    let is_listed = names(&store).await?.contains(name);

    write(&store, name, None).await?;
    if !is_listed {
        warn(&format!(
            "there was no secret {name:?}; `opus-node secret list` shows the names"
        ));
    }
    conclude(&store, name, "deleted", output)
}

pub(super) async fn list(
    global: &Global,
    args: &StoreOwnerArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let store = StoreHandle::own(global, args).await?;
    let names = names(&store).await?;

    output.done(&json!({"app": store.app, "secrets": names}), |to| {
        let mut lines = names.iter().map(|name| terminal::line(name));
        lines.try_for_each(|line| writeln!(to, "{line}"))
    })
}

async fn names(store: &StoreHandle) -> Result<Vec<String>, Failure> {
    let mut params = StateShow::new(&store.app);
    params.permit = store.permit();

    let reply = store.client.state_secrets(&params).await;
    let secrets = reply.map_err(Failure::of_store)?.secrets;
    Ok(secrets.into_iter().map(|(name, _)| name).collect())
}

async fn write(store: &StoreHandle, name: &str, value: Option<Bytes>) -> Result<(), Failure> {
    let permit = store.permit().unwrap_or_default();
    let params = StateSetSecret::new(&store.app, permit, name.to_owned(), value);

    let written = store.client.state_set_secret(&params).await;
    written.map(drop).map_err(Failure::of_store)
}

fn conclude(
    store: &StoreHandle,
    name: &str,
    state: &str,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let document = json!({"app": store.app, "secret": name, "state": state});
    output.done(&document, |to| {
        writeln!(to, "the secret {} is {state}", terminal::line(name))
    })
}

/// The error does not repeat the name, which may be `NAME=VALUE`.
fn check_name(name: &str) -> Result<(), Failure> {
    let is_odd = |letter: char| letter == '=' || letter.is_whitespace() || terminal::steers(letter);
    if name.is_empty() || name.len() > KEY_BYTES_MAX || name.contains(is_odd) {
        let message =
            format!("a secret's name has 1 to {KEY_BYTES_MAX} bytes, without = or spaces");
        return Err(Failure::usage(message).help("opus-node secret set APP NAME < FILE"));
    }
    Ok(())
}

/// `present`: the names of the store's secrets.
fn check_room(secrets: &Variables, present: &[String]) -> Result<(), Failure> {
    if secrets.is_empty() {
        return Err(Failure::failed("the file has no variables"));
    }
    secrets.keys().try_for_each(|name| check_name(name))?;

    let others = present.iter().filter(|name| !secrets.contains_key(*name));
    let sizes = secrets.iter().map(|(name, value)| name.len() + value.len());
    if secrets.len() + others.count() > CALL_KEYS_MAX
        || sizes.sum::<usize>() > CALL_BYTES_MAX
        || secrets.values().any(|value| value.len() > VALUE_BYTES_MAX)
    {
        let message = "a store has at most 128 secrets, of 256 KiB each and 512 KiB together";
        return Err(Failure::failed(message));
    }
    Ok(())
}

/// Drops a byte order mark, and the breaks and blank lines around a single line. Longer texts keep
/// theirs.
fn accept_secret(input: &[u8]) -> Result<Bytes, Failure> {
    let Ok(text) = opus_text::decode(input) else {
        let message = "a secret becomes a variable, so it must be UTF-8 without zero bytes";
        return Err(Failure::failed(message).help("encode it with base64"));
    };

    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    let secret = match (lines.next(), lines.next()) {
        (Some(line), None) => line,
        (Some(_), Some(_)) => str::from_utf8(input)
            .map_or(text.as_str(), |exact| exact.trim_start_matches('\u{feff}')),
        (None, _) => {
            let failure = Failure::failed("standard input is empty").unchanged();
            return Err(failure.help("opus-node secret set APP NAME < FILE"));
        }
    };
    Ok(Bytes::copy_from_slice(secret.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_line_loses_its_break() {
        for (input, secret) in [
            ("a b \n", "a b "),
            ("a\r\n", "a"),
            ("a", "a"),
            ("a\nb\n", "a\nb\n"),
            ("\u{feff}a\r\n", "a"),
            ("\na\n \n\n", "a"),
            ("\u{feff}a\r\nb\r\n", "a\r\nb\r\n"),
        ] {
            assert_eq!(accept_secret(input.as_bytes()).unwrap(), secret);
        }
        assert_eq!(accept_secret(b"\xff\xfea\0\r\0\n\0").unwrap(), "a");
    }

    #[test]
    fn rejects_what_cannot_be_a_variable() {
        for input in [&b""[..], b"\n", b"a\0b", b"\xff"] {
            assert!(accept_secret(input).is_err(), "{input:?}");
        }

        let refusal = check_name("token=swordfish").unwrap_err();
        assert!(!refusal.to_string().contains("swordfish"));
    }
}
