//! `state get`, `set`, `delete`, `add` and `list`.

use std::io::{self, IsTerminal, Write};

use bytes::Bytes;
use data_encoding::BASE64;
use opus_ipc::message::state::{StateCommit, StateCommitted, StateGet, StateList, StateOp};
use opus_text::terminal;
use serde_json::json;

use super::{
    args::{AddArgs, DeleteArgs, GetArgs, ListArgs, PutArgs, WriteArgs},
    handle::StoreHandle,
    input::read_value,
};
use crate::{
    args::Global,
    exit::{Exit, Failure},
    output::Output,
    sys::stdio::RawOutput,
};

/// Prints the exact bytes, except on a terminal.
pub(super) async fn get(
    global: &Global,
    args: &GetArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let store = StoreHandle::open(global, &args.store).await?;
    let mut params = StateGet::new(&store.app, vec![args.entry.clone()]);
    params.permit = store.permit();
    params.bucket.clone_from(&args.read.bucket);
    params.local = args.read.local;

    let reply = store.client.state_get(&params).await;
    let Some(found) = reply.map_err(Failure::of_store)?.values.pop().flatten() else {
        let message = format!("there is no key {:?} (not_found)", args.entry);
        return Err(Failure::failed(message));
    };

    let document = json!({"value": BASE64.encode(&found.value), "rev": found.rev});
    output.done(&document, |to| {
        if !io::stdout().is_terminal() {
            return RawOutput.write_all(&found.value);
        }
        to.write_all(found.value.strip_suffix(b"\n").unwrap_or(&found.value))?;
        writeln!(to)
    })
}

pub(super) async fn set(
    global: &Global,
    args: &PutArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let op = StateOp::Set {
        key: args.write.entry.clone(),
        value: read_value(&args.value)?.into(),
    };
    let committed = commit(global, &args.write, op).await?;
    output.done(&json!({"rev": committed.rev}), |_| Ok(()))
}

pub(super) async fn delete(
    global: &Global,
    args: &DeleteArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let key = args.write.entry.clone();
    let op = if args.prefix {
        StateOp::DeletePrefix { key }
    } else {
        StateOp::Delete { key }
    };
    let committed = commit(global, &args.write, op).await?;
    output.done(&json!({"rev": committed.rev}), |_| Ok(()))
}

pub(super) async fn add(
    global: &Global,
    args: &AddArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let op = StateOp::Add {
        key: args.write.entry.clone(),
        value: parse_amount(&read_value(&args.value)?)?,
    };
    let committed = commit(global, &args.write, op).await?;

    let sum = committed.sums.first();
    let sum = sum.ok_or_else(|| Failure::failed("the node has added, but reports no sum"))?;
    let document = json!({"rev": committed.rev, "sum": sum});
    output.done(&document, |to| writeln!(to, "{sum}"))
}

/// Prints each page as it arrives, since a store may have millions of keys.
pub(super) async fn list(
    global: &Global,
    args: &ListArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let store = StoreHandle::open(global, &args.store).await?;
    let mut params = StateList::new(&store.app);
    params.bucket.clone_from(&args.read.bucket);
    params.prefix.clone_from(&args.prefix);
    params.local = args.read.local;
    params.cursor = Some(Bytes::new());

    let mut listing = KeyListing {
        is_json: output.is_json(),
        is_begun: false,
    };
    loop {
        params.permit = store.permit();
        let mut page = store.client.state_list(&params).await;
        // The host ends a read while a pager waits. The rest then comes from a later revision.
        if page.is_err() && params.after.is_some() {
            params.cursor = Some(Bytes::new());
            page = store.client.state_list(&params).await;
        }
        let mut page = page.map_err(Failure::of_store)?;
        output.bytes(listing.page(&page.keys).as_bytes())?;

        (params.after, params.cursor) = (page.keys.pop(), page.next);
        if params.cursor.is_none() {
            output.bytes(listing.end().as_bytes())?;
            return Ok(Exit::Done);
        }
    }
}

/// Never repeats the call, since a write that seems to have failed may take effect.
async fn commit(global: &Global, args: &WriteArgs, op: StateOp) -> Result<StateCommitted, Failure> {
    let store = StoreHandle::open(global, &args.store).await?;
    let mut params = StateCommit::new(&store.app, vec![op]);
    params.permit = store.permit();
    params.bucket.clone_from(&args.bucket);
    params.conditions = Vec::from_iter(args.if_rev.map(|rev| (args.entry.clone(), rev)));

    let committed = store.client.state_commit(&params).await;
    committed.map_err(Failure::of_write)
}

fn parse_amount(bytes: &[u8]) -> Result<i64, Failure> {
    let text = String::from_utf8_lossy(bytes);
    text.trim().parse().map_err(|_| {
        Failure::failed(format!(
            "{text:?} is not a whole number of at most 64 bits (bad_request)"
        ))
    })
}

/// Renders keys as one line each, or as the document `{"keys": [..]}`.
#[derive(Debug)]
struct KeyListing {
    is_json: bool,
    is_begun: bool,
}

impl KeyListing {
    fn page(&mut self, keys: &[String]) -> String {
        let mut text = String::new();
        for key in keys {
            if self.is_json {
                text += if self.is_begun {
                    ",\n"
                } else {
                    "{\"keys\": [\n"
                };
                text += &json!(key).to_string();
            } else {
                text += &terminal::line(key);
                text.push('\n');
            }
            self.is_begun = true;
        }
        text
    }

    const fn end(&self) -> &'static str {
        match (self.is_json, self.is_begun) {
            (false, _) => "",
            (true, false) => "{\"keys\": []}\n",
            (true, true) => "\n]}\n",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(is_json: bool, pages: &[&str]) -> String {
        let mut listing = KeyListing {
            is_json,
            is_begun: false,
        };
        let pages = pages.iter().map(|key| listing.page(&[(*key).to_owned()]));
        pages.collect::<String>() + listing.end()
    }

    #[test]
    fn pages_form_one_document() {
        for keys in [&[][..], &["a"], &["a\"", "b\n"]] {
            let document: serde_json::Value = serde_json::from_str(&listed(true, keys)).unwrap();
            assert_eq!(document, json!({"keys": keys}));
        }
    }

    #[test]
    fn key_cannot_forge_a_line() {
        assert_eq!(listed(false, &["a\nb", "\x1b[2J"]), "a\\nb\n\\u{1b}[2J\n");
    }

    #[test]
    fn amount_is_a_whole_number_of_64_bits() {
        assert_eq!(parse_amount(b"-5\n"), Ok(-5));
        for text in ["", "1.5", "x", "9223372036854775808"] {
            assert!(parse_amount(text.as_bytes()).is_err(), "{text}");
        }
    }
}
