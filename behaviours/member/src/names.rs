//! The names of machines, and the selection of a node by a name or a shortened id.

use std::collections::BTreeSet;

use opus_apps::PeerName;
use opus_core::NodeId;
use unicode_normalization::{UnicodeNormalization, char::is_combining_mark};

/// All peer ids begin with these letters.
pub const ID_PREFIX: &str = "12D3KooW";
/// Letters after the prefix in the shortened ids that Opus prints.
pub const ID_LETTERS: usize = 6;
/// Fewer letters of an id would match a mistyped name by chance.
pub const ID_LETTERS_MIN: usize = 4;
/// A label's limit, and room for a number.
pub const BYTES_MAX: usize = 106;
const LABEL_BYTES_MAX: usize = 63;

/// Why a text is no name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name needs 1 to {BYTES_MAX} bytes")]
    Length,
    #[error("a name must not contain invisible characters")]
    Invisible,
    #[error("a name must not look like a peer id")]
    LikeId,
    #[error("members, anyone, any, owner and all are reserved, and a comma separates names")]
    Reserved,
}

/// A node that a text may select.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerChoice {
    pub node: NodeId,
    pub name: Option<String>,
    /// The label of its code, which only its inviter knows.
    pub label: Option<String>,
    /// Whether it is expelled or has left. A current node may have taken over its name.
    pub is_former: bool,
}

impl PeerChoice {
    /// A node that only its id selects.
    pub const fn unnamed(node: NodeId) -> Self {
        Self {
            node,
            name: None,
            label: None,
            is_former: false,
        }
    }
}

/// Makes a name of a label or of a user's input, by tidying its spaces.
pub fn name_from(text: &str) -> Result<String, NameError> {
    let name = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if name.is_empty() || name.len() > BYTES_MAX {
        Err(NameError::Length)
    } else if name.contains(is_invisible) {
        Err(NameError::Invisible)
    } else if name.to_lowercase().contains(&ID_PREFIX[..5].to_lowercase()) {
        Err(NameError::LikeId)
    } else {
        Ok(name)
    }
}

/// Like [`name_from`], for a name that is given now. An audience must be able to contain it.
pub fn new_name(text: &str) -> Result<String, NameError> {
    let name = name_from(text)?;
    if name.contains(',') || opus_apps::RESERVED_NAMES.contains(&folded(&name).as_str()) {
        return Err(NameError::Reserved);
    }
    Ok(name)
}

/// Returns the form in which two names are compared.
pub fn folded(name: &str) -> String {
    let words: Vec<_> = name.split_whitespace().collect();
    words.join(" ").to_lowercase()
}

/// Folds a machine's name to a DNS label. `None`: it has no Latin letters or digits.
pub fn label_of(name: &str) -> Option<String> {
    let letters = name.to_lowercase().replace('ß', "ss");
    let is_silent = |letter: char| is_combining_mark(letter) || "'’".contains(letter);
    let plain: String = letters.nfkd().filter(|&it| !is_silent(it)).collect();

    let words = plain.split(|letter: char| !letter.is_ascii_alphanumeric());
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    let mut label = words.join("-").to_ascii_lowercase();
    label.truncate(LABEL_BYTES_MAX);
    (!label.is_empty()).then(|| label.trim_end_matches('-').to_owned())
}

/// The label that each machine has, from the letters of its peer id that lists show.
pub fn short_label(peer: &str) -> String {
    let letters = peer.strip_prefix(ID_PREFIX).unwrap_or(peer).chars();
    (letters.take(ID_LETTERS).map(|it| it.to_ascii_lowercase())).collect()
}

/// Returns whether `text` is a shortened id of `node`, with at least `letters_min` letters after
/// the prefix, or its form in debug logs.
pub fn is_short_id(text: &str, node: NodeId, letters_min: usize) -> bool {
    let text = text.trim_matches(|letter: char| !letter.is_alphanumeric());
    let letters = text.strip_prefix(ID_PREFIX).unwrap_or(text);
    let id = PeerName(node).to_string();

    letters.len() >= letters_min
        && (id[ID_PREFIX.len()..].starts_with(letters)
            || node.short() == text
            || short_label(&id) == text)
}

/// Returns the nodes that `text` may mean. A command needs exactly one.
pub fn select(text: &str, choices: &[PeerChoice], letters_min: usize) -> BTreeSet<NodeId> {
    let wanted = [text, &opus_apps::pasted::bare(text)].map(folded);
    let matches = |word: &Option<String>| {
        word.as_deref()
            .is_some_and(|word| wanted.contains(&folded(word)))
    };

    // Names go before labels, these before the names in DNS, and current nodes before former ones.
    let rank = |choice: &PeerChoice| {
        let in_dns = choice.name.as_deref().and_then(label_of);
        let kind = [&choice.name, &choice.label, &in_dns]
            .into_iter()
            .position(matches)?;
        Some((choice.is_former, kind))
    };
    let best = choices.iter().filter_map(rank).min();

    // A name that is also a printed id selects both nodes, and is thus refused.
    let letters_min = if best.is_some() {
        ID_LETTERS
    } else {
        letters_min
    };
    let is_meant = |choice: &&PeerChoice| {
        (best.is_some() && rank(choice) == best) || is_short_id(text, choice.node, letters_min)
    };
    choices
        .iter()
        .filter(is_meant)
        .map(|choice| choice.node)
        .collect()
}

/// Returns the first of `label`, `label-2` and so on that is not `taken`. With `is_numbered`, the
/// first one is `label-1`, so that the label of several machines selects none of them.
pub(crate) fn free_name(
    label: &str,
    is_numbered: bool,
    taken: &BTreeSet<String>,
) -> Option<String> {
    let stem = name_from(label).ok()?;
    let numbered = |number| {
        if number == 1 && !is_numbered {
            stem.clone()
        } else {
            format!("{stem}-{number}")
        }
    };

    let mut names = (1..=taken.len() + 1).map(numbered);
    name_from(&names.find(|name| !taken.contains(&folded(name)))?).ok()
}

/// Control characters, and those of Unicode that have no width or change the direction.
fn is_invisible(letter: char) -> bool {
    letter.is_control()
        || matches!(
            letter,
            '\u{ad}'
                | '\u{34f}'
                | '\u{61c}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{202a}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(number: u8, name: &str) -> PeerChoice {
        PeerChoice {
            name: Some(name.to_owned()),
            ..PeerChoice::unnamed(NodeId([number; 32]))
        }
    }

    fn short(number: u8) -> String {
        PeerName(NodeId([number; 32])).to_string()[ID_PREFIX.len()..][..ID_LETTERS].to_owned()
    }

    fn selected(text: &str, choices: &[PeerChoice]) -> Vec<u8> {
        let nodes = select(text, choices, ID_LETTERS).into_iter();
        nodes.map(|node| node.0[0]).collect()
    }

    #[test]
    fn label_becomes_a_name_unless_it_deceives() {
        assert_eq!(name_from(" Zoë's  laptop\n").unwrap(), "Zoë's laptop");
        assert_eq!(name_from("  "), Err(NameError::Length));
        assert_eq!(name_from("lap\u{200b}top"), Err(NameError::Invisible));
        assert_eq!(name_from("12d3KooWAbcd"), Err(NameError::LikeId));
    }

    #[test]
    fn selects_by_name_or_by_printed_id() {
        let choices = [named(1, "Living room"), named(2, "nas")];
        assert_eq!(selected("living  ROOM", &choices), [1]);
        assert_eq!(selected(&short(2), &choices), [2]);
        assert_eq!(selected(&format!("{ID_PREFIX}{}", short(2)), &choices), [2]);
        assert_eq!(selected(&short(2)[..ID_LETTERS - 1], &choices), []);
    }

    #[test]
    fn current_node_takes_the_name_of_a_former_one() {
        let former = PeerChoice {
            is_former: true,
            ..named(1, "laptop")
        };
        assert_eq!(selected("laptop", std::slice::from_ref(&former)), [1]);
        assert_eq!(selected("laptop", &[former, named(2, "laptop")]), [2]);
    }

    #[test]
    fn shared_name_or_name_like_an_id_is_ambiguous() {
        assert_eq!(selected("nas", &[named(1, "nas"), named(2, "NAS")]), [1, 2]);
        assert_eq!(
            selected(&short(2), &[named(1, &short(2)), named(2, "nas")]),
            [1, 2]
        );
    }

    #[test]
    fn taken_names_get_a_number() {
        let taken = ["laptop".to_owned(), "room-1".to_owned()].into();
        assert_eq!(free_name("nas", false, &taken).unwrap(), "nas");
        assert_eq!(free_name("Laptop", false, &taken).unwrap(), "Laptop-2");
        assert_eq!(free_name("room", true, &taken).unwrap(), "room-2");
        assert_eq!(free_name("12D3KooW", false, &taken), None);
    }
}
