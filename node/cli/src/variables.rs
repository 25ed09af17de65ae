//! Variables as people write them: the lines of an `.env` file, or one of them as an argument.
//!
//! `dotenvy` decodes quoted values. It never sees a live `$`, which it would replace from this
//! process's environment, nor an unquoted value, from which it would drop quotes and backslashes.
//! Values may be secrets, so errors name only lines.

use std::{collections::BTreeMap, path::Path};

use opus_text::{
    file::{DOCUMENT_BYTES_MAX, read},
    terminal,
};

use super::exit::Failure;

/// Values by name. Of two with one name, the later counts.
pub(super) type Variables = BTreeMap<String, String>;

const FORM: &str = "must have the form KEY=VALUE, without spaces in KEY";

/// Reads an argument. The shell has handled its quotes, so the value stays as it is.
pub(super) fn parse_argument(text: &str) -> Result<(String, String), &'static str> {
    let (before, value) = text.split_once('=').ok_or(FORM)?;
    let name = name_in(before)?;

    // `xargs` and `read` leave the CR of a line from Windows.
    let value = value.trim_end_matches('\r');
    let is_spaced = before.ends_with(char::is_whitespace);
    let value = if is_spaced { value.trim() } else { value };
    Ok((name.to_owned(), value.to_owned()))
}

/// Whether a file would give another value for the same text.
pub(super) fn has_file_syntax(value: &str) -> bool {
    let is_quoted = ['"', '\''].iter().any(|&quote| value.starts_with(quote));
    is_quoted || without_comment(value) != value
}

pub(super) fn read_file(path: &Path) -> Result<Variables, Failure> {
    let bytes = read(path, DOCUMENT_BYTES_MAX).map_err(Failure::cannot("read", path))?;
    parse_file(&bytes, path)
}

/// `path` is for errors.
pub(super) fn parse_file(bytes: &[u8], path: &Path) -> Result<Variables, Failure> {
    let refused = |line: usize, problem: &str| {
        Failure::failed(format!("{}, line {line}: {problem}", path.display())).unchanged()
    };
    let text = opus_text::decode(bytes).map_err(|error| refused(error.line, &error.problem))?;

    let mut variables = Variables::new();
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        rest = parse_entry(rest, &mut variables)
            .map_err(|problem| refused(text[..start].matches('\n').count() + 1, problem))?;
    }
    Ok(variables)
}

/// Adds the variable at the start of `text`, if that line has one. Returns the following lines.
fn parse_entry<'a>(text: &'a str, variables: &mut Variables) -> Result<&'a str, &'static str> {
    let (line, mut rest) = text.split_once('\n').unwrap_or((text, ""));
    let trimmed = line.trim_start_matches('\u{feff}').trim();
    if trimmed.is_empty() || trimmed.starts_with('#') {
        return Ok(rest);
    }

    let (before, after) = line.split_once('=').ok_or(FORM)?;
    let name = name_in(before)?;
    let mut written = without_comment(after);
    let value = if written.starts_with(['"', '\'']) {
        let (value, tail);
        (written, value, tail) = unquote(text[before.len() + 1..].trim_start())?;
        let end;
        (end, rest) = tail.split_once('\n').unwrap_or((tail, ""));
        if !without_comment(end).is_empty() {
            return Err("text follows the closing quote; put the whole value in one pair");
        }
        value
    } else {
        written.to_owned()
    };

    if !written.starts_with('\'') && has_reference(written, variables) {
        return Err("$ does not insert other variables; write the value out, in single quotes");
    }
    variables.insert(name.to_owned(), value);
    Ok(rest)
}

/// Splits off the quoted value at the start of `text`: as written, decoded, and what follows.
fn unquote(text: &str) -> Result<(&str, String, &str), &'static str> {
    let is_double = text.starts_with('"');
    let mut line = format!("A={}", &text[..1]);
    let mut is_escaped = false;

    for (at, letter) in text.char_indices().skip(1) {
        if is_double && letter == '$' && !is_escaped {
            line.push('\\');
        }
        line.push(letter);

        if text.starts_with(letter) && !is_escaped {
            let Some(Ok((_, value))) = dotenvy::from_read_iter(line.as_bytes()).next() else {
                return Err(
                    "it has a backslash that escapes nothing; use the value without quotes",
                );
            };
            return Ok((&text[..=at], value, &text[at + 1..]));
        }
        is_escaped = is_double && letter == '\\' && !is_escaped;
    }
    Err("its quote is never closed")
}

fn name_in(before: &str) -> Result<&str, &'static str> {
    let words: Vec<_> = before
        .trim_start_matches('\u{feff}')
        .split_whitespace()
        .collect();
    let is_odd = |letter| terminal::steers(letter) || "#\"'".contains(letter);
    match words[..] {
        [name] | ["export", name] if !name.contains(is_odd) => Ok(name),
        _ => Err(FORM),
    }
}

/// As in a shell, a comment begins only after a space.
fn without_comment(value: &str) -> &str {
    let starts = [" #", "\t#"]
        .into_iter()
        .filter_map(|mark| value.find(mark));
    value[..starts.min().unwrap_or(value.len())].trim()
}

/// Whether a value expects the place of `${NAME}`, or of an `earlier` `$NAME`, to be filled. Any
/// other `$` is taken for a part of a password or a hash.
fn has_reference(written: &str, earlier: &Variables) -> bool {
    written.replace("\\$", "").split('$').skip(1).any(|rest| {
        let mut names = rest.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        rest.starts_with('{') || names.next().is_some_and(|name| earlier.contains_key(name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Variables, Failure> {
        parse_file(text.as_bytes(), "a.env".as_ref())
    }

    #[test]
    fn values_of_a_file_arrive_as_they_look() {
        for (text, value) in [
            ("\u{feff}export A=x\r\n\r\n", "x"),
            ("# it's a comment\n A = two words # note\n", "two words"),
            ("A=old\nA=#fff ", "#fff"),
            ("A= # nothing", ""),
            ("A=it's\nB=it's", "it's"),
            (r#"A={"dir":"C:\new"}"#, r#"{"dir":"C:\new"}"#),
            ("A=pa$PATH", "pa$PATH"),
            (
                r#"A="$PATH \${B} \"x\" # y\n" # z"#,
                "$PATH ${B} \"x\" # y\n",
            ),
            (r"A='${PATH} \n'", r"${PATH} \n"),
            ("A=\"one \r\n# two\r\n\"\r\nB=1", "one \n# two\n"),
            ("A=''", ""),
        ] {
            assert_eq!(parse(text).unwrap()["A"], value, "{text}");
        }
    }

    #[test]
    fn refusal_names_the_line_but_not_the_value() {
        for line in [
            "swordfish",
            "A B=swordfish",
            "A=\"swordfish",
            "A='sword'fish",
            r#"A="\swordfish""#,
            "A=swordfish${PATH}",
            "A=\"swordfish$FIRST\"",
        ] {
            let message = parse(&format!("FIRST='1\n'\n{line}\n"))
                .unwrap_err()
                .message;
            assert!(message.starts_with("a.env, line 3: "), "{message}");
            assert!(!message.contains("sword"), "{message}");
        }
    }

    #[test]
    fn argument_may_be_a_line_of_a_file() {
        for text in [
            "A=x y",
            "export A=x y",
            "A = x y",
            "\u{feff}A=x y",
            "A=x y\r",
        ] {
            assert_eq!(parse_argument(text), Ok(("A".into(), "x y".into())));
        }
        assert_eq!(parse_argument("A= '$x' ").unwrap().1, " '$x' ");
        for text in ["A", "=x", "# A=x", "A B=x"] {
            parse_argument(text).unwrap_err();
        }
    }
}
