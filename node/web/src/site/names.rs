//! What the name of a file and its first bytes show: its media type, and whether it can change.

use hyper::HeaderMap;

/// The shortest hash that bundlers write by default, and on request.
const HASH_LETTERS: usize = 8;
const SHORT_HASH_LETTERS: usize = 5;
/// Folders in which generators keep only files whose paths change with their content.
const HASHED_FOLDERS: [&str; 3] = ["_next/static/", "_app/immutable/", "_astro/"];
/// Browsers search this many bytes for a page's character set.
const PRESCAN_BYTES: usize = 1_024;

/// Whether a name contains a hash of the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NameHash {
    Absent,
    /// Enough to keep the file for one more release, where a mistake does little harm.
    Possible,
    /// Enough to let browsers keep it for a year.
    Certain,
}

pub(super) fn hash_in(path: &str) -> NameHash {
    let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
    let (stem, extension) = name
        .trim_end_matches(".map")
        .rsplit_once('.')
        .unwrap_or_default();
    if matches!(extension, "" | "html" | "htm") {
        return NameHash::Absent;
    }

    let is_code = matches!(extension, "js" | "mjs" | "cjs" | "css" | "wasm");
    let in_assets = folder.split('/').any(|name| name == "assets");
    if HASHED_FOLDERS.iter().any(|folder| path.contains(folder))
        || is_code && folder.ends_with("_nuxt")
    {
        return NameHash::Certain;
    }

    let in_words = stem
        .split(['.', '-', '_'])
        .map(|word| hash_in_word(word, is_code));
    let at_ends = stem
        .match_indices('.')
        .map(|(end, _)| &stem[..end])
        .chain([stem])
        .map(|start| hash_at_end(start, is_code, in_assets));
    let found = in_words.chain(at_ends).max().unwrap_or(NameHash::Absent);

    // Records and photos are named by an id that stays when they change.
    let is_id = !is_code
        && (stem.bytes().all(|byte| byte.is_ascii_alphanumeric())
            || stem
                .split('-')
                .map(str::len)
                .rev()
                .take(4)
                .eq([12, 4, 4, 4]));
    if is_id {
        found.min(NameHash::Possible)
    } else {
        found
    }
}

fn hash_in_word(word: &str, is_code: bool) -> NameHash {
    let is_mixed = is_code
        && word.contains(|letter: char| letter.is_ascii_digit())
        && count_changes(word.as_bytes()) >= 2;
    match word.len() {
        HASH_LETTERS.. if is_hexadecimal(word, is_code) => NameHash::Certain,
        SHORT_HASH_LETTERS.. if is_mixed || is_hexadecimal(word, false) => NameHash::Possible,
        _ => NameHash::Absent,
    }
}

/// Vite, Rollup and esbuild end a name with eight letters of a larger alphabet.
fn hash_at_end(stem: &str, is_code: bool, in_assets: bool) -> NameHash {
    let Some((before @ ([] | [.., b'-' | b'.']), word)) =
        stem.as_bytes().split_last_chunk::<HASH_LETTERS>()
    else {
        return NameHash::Absent;
    };

    let changes = count_changes(word);
    let has_capital = word[1..].iter().any(u8::is_ascii_uppercase);
    let is_base32 = word
        .iter()
        .all(|byte| matches!(byte, b'A'..=b'Z' | b'2'..=b'7'));
    let is_chunk = is_code && before.ends_with(b"-");
    let is_random = !before.is_empty() && changes >= if is_code { 3 } else { 4 };
    if word.contains(&b'.') || before.is_empty() && word.contains(&b'-') {
        NameHash::Absent
    } else if is_random || is_chunk && (is_base32 || in_assets && has_capital) {
        NameHash::Certain
    } else if is_chunk && in_assets || (changes >= 1 || has_capital) && (is_code || in_assets) {
        NameHash::Possible
    } else {
        NameHash::Absent
    }
}

fn is_hexadecimal(word: &str, is_code: bool) -> bool {
    let is_hex = word
        .bytes()
        .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    // Photos and reports have dates and numbers, sometimes with one letter.
    let letters = word.bytes().filter(u8::is_ascii_lowercase).count();
    is_hex
        && (letters >= 2
            || count_changes(word.as_bytes()) >= 2
            || is_code && !word.starts_with("20"))
}

/// The changes between digits, capitals and small letters, except at the start of a word.
fn count_changes(word: &[u8]) -> usize {
    let letters: Vec<_> = word
        .iter()
        .filter(|byte| byte.is_ascii_alphanumeric())
        .collect();
    let is_change = |pair: &&[&u8]| {
        pair[0].is_ascii_digit() != pair[1].is_ascii_digit()
            || pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase()
    };
    letters.windows(2).filter(is_change).count()
}

pub(super) fn media_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("cjs") => "text/javascript",
        _ => mime_guess::from_path(path)
            .first_raw()
            .unwrap_or("application/octet-stream"),
    }
}

pub(super) fn is_compressible(media_type: &str) -> bool {
    let endings = ["json", "xml", "javascript", "wasm", "ttf", "sfnt", "icon"];
    media_type.starts_with("text/") || endings.iter().any(|ending| media_type.ends_with(ending))
}

/// Whether a request is for a part of a page, which must not get the page of `--spa`.
pub(super) fn is_asset(path: &str, headers: &HeaderMap) -> bool {
    let media_type = media_type(path);
    match headers
        .get("sec-fetch-dest")
        .and_then(|value| value.to_str().ok())
    {
        Some("document" | "iframe" | "frame") => false,
        None | Some("empty") => ["image/", "font", "javascript", "text/css", "wasm"]
            .iter()
            .any(|part| media_type.contains(part)),
        Some(_) => true,
    }
}

/// Whether a text with this beginning states a character set besides UTF-8. A header would
/// overrule it.
pub(super) fn has_own_charset(start: &[u8]) -> bool {
    let start = String::from_utf8_lossy(&start[..start.len().min(PRESCAN_BYTES)]).to_lowercase();
    let stated = start.split('<').find_map(|tag| {
        let key = if tag.starts_with("?xml") {
            "encoding"
        } else {
            "charset"
        };
        let may_state = ["meta", "?xml", "@charset"]
            .iter()
            .any(|name| tag.starts_with(name));
        let (_, value) = tag.split('>').next()?.split_once(key)?;
        (may_state && value.trim_start().starts_with(['=', '"']))
            .then(|| value.trim_start_matches(['=', '"', '\'', ' ']))
    });
    stated.is_some_and(|name| !name.starts_with("utf-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_bundlers_differ_from_dates_and_words() {
        let certain = "a-1f3c9b2e.js main.3f2a1b9c.chunk.css.map app.11111111.js index-BxK3_a9Z.js \
                       assets/index-DiwrgTda.css chunk-5ZQXK7LM.js logo.6ce24c58.svg \
                       _next/static/b/_buildManifest.js chunk-QXKLMBZA.js _nuxt/DlAUqKxy.js \
                       index.md.BxK3_a9Z.lean.js";
        let possible = "jquery.scrollTo.js app.3f9a2c1.js logo.3f9a2c.png i18nUtil.js \
                        assets/index-qwhzkxpa.js dotnet.21mns4qp4i.wasm 507f1f77bcf86cd7.json \
                        550e8400-e29b-41d4-a716-446655440000.png";
        let absent = "app.js report-20240101.pdf IMG_20240101a.jpg app-20240101.js a-1f3c9b2e.html \
                      jquery-3.7.1.min.js Roboto-SemiBold.woff2 icon-1024x768.png a-DSC01234.jpg \
                      app-settings.js 1f3c9b2e é";
        for (paths, expected) in [
            (certain, NameHash::Certain),
            (possible, NameHash::Possible),
            (absent, NameHash::Absent),
        ] {
            for path in paths.split(' ') {
                assert_eq!(hash_in(path), expected, "{path}");
            }
        }
    }

    #[test]
    fn only_a_declaration_of_another_charset_counts() {
        for (start, expected) in [
            ("<META Charset='Shift_JIS'>", true),
            ("<meta content=\"text/html; charset=iso-8859-1\">", true),
            ("<?xml version=\"1.0\" encoding=\"latin1\"?>", true),
            ("@charset \"koi8-r\";", true),
            ("<meta charset=\"UTF-8\">", false),
            ("<meta name=a>charset=latin1", false),
        ] {
            assert_eq!(has_own_charset(start.as_bytes()), expected, "{start}");
        }
    }
}
