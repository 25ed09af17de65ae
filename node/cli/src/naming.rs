//! Shows names in place of peer ids and owners' keys, in the text of a command in a closed network.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{PoisonError, RwLock},
};

use opus_ipc::client::Client;

/// The name of each peer id and of each application's full name. `None`: this command shows none.
static NAMES: RwLock<Option<BTreeMap<String, String>>> = RwLock::new(None);

/// Lets [`learn`] take effect. Commands that print users' data or JSON do not call this.
pub(super) fn enable() {
    *NAMES.write().unwrap_or_else(PoisonError::into_inner) = Some(BTreeMap::new());
}

/// Asks the node for the names that select a machine or an application now.
pub(super) async fn learn(client: &Client) {
    if NAMES.read().is_ok_and(|names| names.is_none()) {
        return;
    }
    // An open network has no machines, and its short names differ between nodes.
    let (Ok(list), Ok(apps)) = tokio::join!(client.machines(false), client.names()) else {
        return;
    };

    let machines = list.machines.into_iter();
    let machines = machines
        .filter(|machine| machine.is_current() && !machine.name_shared)
        .filter_map(|machine| Some((machine.peer, word(&machine.name?))));
    let apps = apps.into_iter().map(|line| (line.app, line.name));
    *NAMES.write().unwrap_or_else(PoisonError::into_inner) = Some(machines.chain(apps).collect());
}

/// Returns `text` with the names that are known.
pub(super) fn shown(text: &str) -> Cow<'_, str> {
    match &*NAMES.read().unwrap_or_else(PoisonError::into_inner) {
        Some(names) if !names.is_empty() => replace(text, names).into(),
        Some(_) | None => text.into(),
    }
}

/// Messages contain commands to copy, in which a name must remain one word.
pub(super) fn word(name: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-".contains(letter);
    if name.chars().all(is_plain) {
        name.to_owned()
    } else {
        format!("'{}'", name.replace('\'', r"'\''"))
    }
}

/// A slash belongs to its word, so that addresses such as `/p2p/ID` stay valid.
fn replace(text: &str, names: &BTreeMap<String, String>) -> String {
    let ends_word = |letter: char| !letter.is_ascii_alphanumeric() && !"/.-".contains(letter);
    let mut replaced = String::new();
    for piece in text.split_inclusive(ends_word) {
        let word = piece.trim_end_matches(ends_word).trim_end_matches('.');
        replaced += names.get(word).map_or(word, String::as_str);
        replaced += &piece[word.len()..];
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_whole_words_outside_addresses() {
        let names = [("12D3a", "nas"), ("db.key", "db")];
        let names = names.map(|(id, name)| (id.to_owned(), name.to_owned()));
        assert_eq!(
            replace(
                "db.key: staff,12D3a é /p2p/12D3a my-db.key 12D3a.",
                &names.into()
            ),
            "db: staff,nas é /p2p/12D3a my-db.key nas."
        );
    }

    #[test]
    fn quotes_a_name_that_a_shell_would_read() {
        assert_eq!(word("Anna's $PC"), r"'Anna'\''s $PC'");
        assert_eq!(word("büro-2"), "büro-2");
    }
}
