//! Extracts the paths of a Rust file with their lines, also in macros, from its tokens.
//!
//! `use` trees are expanded, so `use std::{fs, net::IpAddr as Ip};` gives `std::fs` and
//! `std::net::IpAddr`. Elsewhere a path is a sequence of names joined by `::`, or a single name or
//! keyword.

use proc_macro2::{Delimiter, Ident, Spacing, TokenStream, TokenTree};

/// A path as the source names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Path {
    /// Line number, starting at 1.
    pub(super) line: usize,
    pub(super) parts: Vec<String>,
    /// Whether the path is in a `use` declaration.
    pub(super) imported: bool,
}

impl Path {
    /// Whether the path begins with these parts, `::` between them.
    pub(super) fn begins_with(&self, prefix: &str) -> bool {
        let mut parts = self.parts.iter();
        prefix
            .split("::")
            .all(|part| parts.next().is_some_and(|own| own == part))
    }
}

/// Whether there is anything but comments, attributes and white space.
///
/// Errors: the line at which the source stops being Rust's tokens.
pub(super) fn has_code(source: &str) -> Result<bool, usize> {
    let stream = source.parse::<TokenStream>();
    let mut tokens = stream
        .map_err(|error| error.span().start().line)?
        .into_iter();
    Ok(tokens.any(|token| matches!(token, TokenTree::Ident(_))))
}

/// All paths of a source file, in order. None if [`has_code`] fails.
pub(super) fn paths(source: &str) -> Vec<Path> {
    let mut paths = Vec::new();
    collect(source.parse().unwrap_or_default(), &mut paths);
    paths
}

fn collect(stream: TokenStream, paths: &mut Vec<Path>) {
    let tokens = Vec::from_iter(stream);
    let mut rest = &tokens[..];
    while let [first, others @ ..] = rest {
        rest = match (first, others) {
            (TokenTree::Ident(name), _) if name == "use" => use_tree(others, Vec::new(), paths),
            // A doc comment arrives as the attribute `doc = ".."`.
            (TokenTree::Ident(name), [_, TokenTree::Literal(_)]) if name == "doc" => &[],
            (TokenTree::Ident(name), _) => joined(name, others, paths),
            (TokenTree::Group(group), _) => {
                collect(group.stream(), paths);
                others
            }
            (TokenTree::Punct(_) | TokenTree::Literal(_), _) => others,
        };
    }
}

/// Adds the path `first::b::c`, and returns the tokens after it.
fn joined<'a>(first: &Ident, mut rest: &'a [TokenTree], paths: &mut Vec<Path>) -> &'a [TokenTree] {
    use TokenTree::Punct;

    let mut parts = vec![unraw(first)];
    while let [Punct(one), Punct(two), TokenTree::Ident(name), others @ ..] = rest
        && (one.as_char(), one.spacing(), two.as_char()) == (':', Spacing::Joint, ':')
    {
        parts.push(unraw(name));
        rest = others;
    }

    paths.push(Path {
        line: first.span().start().line,
        parts,
        imported: false,
    });
    rest
}

/// Adds the paths of one `use` tree below `parts`, and returns the tokens after it.
fn use_tree<'a>(
    mut rest: &'a [TokenTree],
    mut parts: Vec<String>,
    paths: &mut Vec<Path>,
) -> &'a [TokenTree] {
    let mut line = None;
    while let [first, others @ ..] = rest {
        rest = match first {
            TokenTree::Ident(name) if name == "as" => others.get(1..).unwrap_or_default(),
            TokenTree::Punct(mark) if mark.as_char() == ':' => others,
            TokenTree::Ident(name) => {
                line = Some(name.span().start().line);
                parts.push(unraw(name));
                others
            }
            TokenTree::Punct(mark) if mark.as_char() == '*' => {
                line = Some(mark.span().start().line);
                parts.push("*".to_owned());
                others
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                for branch in Vec::from_iter(group.stream()).split(is_comma) {
                    use_tree(branch, parts.clone(), paths);
                }
                return others;
            }
            TokenTree::Group(_) | TokenTree::Punct(_) | TokenTree::Literal(_) => break,
        };
    }

    parts.pop_if(|part| part == "self");
    if let Some(line) = line {
        paths.push(Path {
            line,
            parts,
            imported: true,
        });
    }
    rest
}

fn is_comma(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Punct(mark) if mark.as_char() == ',')
}

fn unraw(name: &Ident) -> String {
    name.to_string().trim_start_matches("r#").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spelled(source: &str) -> Vec<String> {
        paths(source)
            .into_iter()
            .map(|path| path.parts.join("::"))
            .collect()
    }

    #[test]
    fn expands_use_tree_with_line_numbers() {
        let source =
            "use std::{\n  fs::{self, File},\n  net::IpAddr as Ip,\n  time::*,\n};\nfn f() {}";
        assert_eq!(
            spelled(source),
            [
                "std::fs",
                "std::fs::File",
                "std::net::IpAddr",
                "std::time::*",
                "fn",
                "f"
            ]
        );
        assert_eq!(paths(source)[2].line, 3);
        assert!(paths(source)[2].imported);
    }

    #[test]
    fn skips_comments_and_literals() {
        let source = r##"
            // std::fs
            /* std::net /* nested */ tokio */
            let a = "std::thread \" still";
            let b = r#"async "quoted" "#;
            let c = ('"', b'\'', br"x");
            let d: &'static str = "e";
            end::of()
        "##;
        let seen = spelled(source);
        for hidden in [
            "std::fs",
            "std::net",
            "std::thread",
            "async",
            "tokio",
            "quoted",
            "still",
        ] {
            assert!(!seen.contains(&hidden.to_owned()), "{hidden} in {seen:?}");
        }
        assert!(seen.contains(&"end::of".to_owned()), "{seen:?}");
        assert!(seen.contains(&"static".to_owned()), "{seen:?}");
    }

    #[test]
    fn finds_paths_in_macros_but_not_in_docs() {
        let source = "/// std::fs\nm! { a: ::r#b::c => impl d + use<> }";
        assert_eq!(spelled(source), ["m", "a", "b::c", "impl", "d"]);
    }

    #[test]
    fn unclosed_string_is_reported_with_its_line() {
        assert_eq!(has_code("fn f() {}\nconst A: &str = \"a;"), Err(2));
    }

    #[test]
    fn a_path_begins_with_whole_parts_only() {
        let path = &paths("std::network::X")[0];
        assert!(path.begins_with("std::network"));
        assert!(!path.begins_with("std::net"));
    }

    #[test]
    fn a_file_of_comments_has_no_code() {
        assert_eq!(has_code("//! Doc.\n\n// more\n/* and */\n"), Ok(false));
        assert_eq!(has_code("//! Doc.\nmod a;\n"), Ok(true));
    }
}
