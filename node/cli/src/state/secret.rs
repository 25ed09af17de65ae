//! `secret set`, `delete` and `list`. No command prints a secret's value.

use bytes::Bytes;
use opus_ipc::message::state::{KEY_BYTES_MAX, StateSetSecret, StateShow};
use opus_text::terminal;
use serde_json::json;

use super::{
    args::{NamedSecretArgs, StoreOwnerArgs},
    handle::StoreHandle,
    input::read_input,
};
use crate::{
    args::Global,
    exit::{Exit, Failure},
    output::{Output, warn},
};

pub(super) async fn set(
    global: &Global,
    args: &NamedSecretArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    check_name(&args.variable)?;
    let store = StoreHandle::own(global, &args.store).await?;
    let value = accept_secret(&read_input("the secret")?)?;

    write(&store, &args.variable, Some(value)).await?;
    conclude(&store, &args.variable, "set", output)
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

/// Drops the line break that `echo` and editors add to a single line. Longer texts stay exact.
fn accept_secret(input: &[u8]) -> Result<Bytes, Failure> {
    let text = str::from_utf8(input).ok();
    let Some(text) = text.filter(|text| !text.contains('\0')) else {
        let message = "a secret becomes a variable, so it must be UTF-8 without zero bytes";
        return Err(Failure::failed(message).help("encode it with base64"));
    };

    let line = text
        .strip_suffix("\r\n")
        .or_else(|| text.strip_suffix('\n'));
    let secret = line.filter(|line| !line.contains('\n')).unwrap_or(text);
    if secret.is_empty() {
        let failure = Failure::failed("standard input is empty").unchanged();
        return Err(failure.help("opus-node secret set APP NAME < FILE"));
    }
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
        ] {
            assert_eq!(accept_secret(input.as_bytes()).unwrap(), secret);
        }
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
