//! Guesses from its name whether a bundler has named a file after its content.
//!
//! A missed hash costs a browser one validation. A wrong guess keeps an old file there for a year.
//! So only scripts, styles, fonts and images are considered, and a date or a word is no hash.

/// The shortest hash that bundlers write by default, and on request.
const HASH_LETTERS: usize = 8;
const SHORT_HASH_LETTERS: usize = 5;
/// Folders in which generators keep only files whose paths change with their content.
const HASHED_FOLDERS: [&str; 3] = ["_next/static/", "_app/immutable/", "_astro/"];
const CODE_TYPES: [&str; 5] = ["js", "mjs", "cjs", "css", "wasm"];
const FONT_AND_IMAGE_TYPES: [&str; 13] = [
    "woff", "woff2", "ttf", "otf", "eot", "png", "jpg", "jpeg", "gif", "svg", "webp", "avif", "ico",
];
const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];

/// Whether a name contains a hash of the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameHash {
    /// The file goes with its release.
    Absent,
    /// Enough to serve the file for a while after its release.
    Possible,
    /// Enough to let browsers keep it for a year.
    Certain,
}

impl NameHash {
    /// Examines the path of a file within its site.
    pub fn of(path: &str) -> Self {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let (stem, extension) = name.rsplit_once('.').unwrap_or_default();
        let is_code = CODE_TYPES.contains(&extension);
        if !is_code && !FONT_AND_IMAGE_TYPES.contains(&extension) {
            return Self::Absent;
        }

        let in_assets = folder.split('/').any(|name| name == "assets");
        if HASHED_FOLDERS.iter().any(|folder| path.contains(folder))
            || is_code && folder.ends_with("_nuxt")
        {
            return Self::Certain;
        }

        let in_words = stem
            .split(['.', '-', '_'])
            .map(|word| hash_in_word(word, is_code));
        let at_ends = stem
            .match_indices('.')
            .map(|(end, _)| &stem[..end])
            .chain([stem])
            .map(|start| hash_at_end(start, is_code, in_assets));
        let found = in_words.chain(at_ends).max().unwrap_or(Self::Absent);

        // Photos are named by an id that stays when they change.
        let is_uuid = stem.rsplit('-').map(str::len).take(4).eq([12, 4, 4, 4]);
        let is_id = is_uuid || stem.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if is_id && !is_code {
            found.min(Self::Possible)
        } else {
            found
        }
    }
}

fn hash_in_word(word: &str, is_code: bool) -> NameHash {
    let changes = count_changes(word);
    let is_hex = word
        .bytes()
        .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let is_mixed = changes >= 2 && word.contains(|letter: char| letter.is_ascii_digit());
    // Photos have dates and numbers, sometimes with one letter.
    let is_number = changes < 2 && word.bytes().filter(u8::is_ascii_lowercase).count() < 2;

    match word.len() {
        HASH_LETTERS.. if is_hex && (is_code || is_mixed) && !has_date(word) => NameHash::Certain,
        SHORT_HASH_LETTERS.. if is_code && is_mixed || is_hex && !is_number => NameHash::Possible,
        _ => NameHash::Absent,
    }
}

/// Vite, Rollup and esbuild end a name with eight letters of a larger alphabet.
fn hash_at_end(stem: &str, is_code: bool, in_assets: bool) -> NameHash {
    let parts = stem.split_at_checked(stem.len().wrapping_sub(HASH_LETTERS));
    let Some((before, word)) = parts else {
        return NameHash::Absent;
    };
    let is_apart = before.ends_with(['-', '.']) || before.is_empty() && !word.contains('-');
    if !is_apart || word.contains('.') || !word.is_ascii() {
        return NameHash::Absent;
    }

    let changes = count_changes(word);
    let has_capital = word.bytes().skip(1).any(|byte| byte.is_ascii_uppercase());
    let is_base32 = word
        .bytes()
        .all(|byte| matches!(byte, b'A'..=b'Z' | b'2'..=b'7'));
    let is_chunk = is_code && before.ends_with('-');
    let is_random = !before.is_empty() && changes >= if is_code { 3 } else { 4 };

    if is_random || is_chunk && (is_base32 || in_assets && has_capital) {
        if has_date(word) || has_words(word) {
            NameHash::Possible
        } else {
            NameHash::Certain
        }
    } else if is_chunk && in_assets || (changes >= 1 || has_capital) && (is_code || in_assets) {
        NameHash::Possible
    } else {
        NameHash::Absent
    }
}

/// Whether a number begins or ends with a year, or letters name a month.
fn has_date(word: &str) -> bool {
    let is_year = |digits: &[u8; 4]| matches!(digits, [b'2', b'0', ..] | [b'1', b'9', b'9', _]);
    let mut numbers = word.as_bytes().split(|byte| !byte.is_ascii_digit());
    let mut names = word.split(|letter: char| !letter.is_ascii_alphabetic());

    numbers.any(|number| {
        number
            .first_chunk()
            .into_iter()
            .chain(number.last_chunk())
            .any(is_year)
    }) || names.any(|name| MONTHS.iter().any(|month| name.eq_ignore_ascii_case(month)))
}

/// Whether half of a name in camel case can be pronounced.
fn has_words(name: &str) -> bool {
    let is_vowel = |letter: &u8| b"aeiouy".contains(letter);
    let is_word = |part: &&[u8]| {
        // These two join other consonants, as in "light" and "stripe".
        let mut letters = part.to_ascii_lowercase();
        letters.retain(|letter| !b"hs".contains(letter));
        part.len() >= 3
            && letters.iter().any(is_vowel)
            && letters
                .split(is_vowel)
                .all(|consonants| consonants.len() < 3)
    };

    let parts = name.as_bytes().chunk_by(|first, second| {
        first.is_ascii_alphabetic() && second.is_ascii_lowercase()
            || first.is_ascii_uppercase() && second.is_ascii_uppercase()
    });
    2 * parts.filter(is_word).map(<[u8]>::len).sum::<usize>() >= name.len()
}

/// The changes between digits, capitals and small letters, except at the start of a word.
fn count_changes(word: &str) -> usize {
    let letters: Vec<_> = word.bytes().filter(u8::is_ascii_alphanumeric).collect();
    let is_change = |pair: &&[u8]| {
        pair[0].is_ascii_digit() != pair[1].is_ascii_digit()
            || pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase()
    };
    letters.windows(2).filter(is_change).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_bundlers_differ_from_dates_and_words() {
        let certain = "a-1f3c9b2e.js main.3f2a1b9c.chunk.css app.11111111.js index-BxK3_a9Z.js \
                       assets/index-DiwrgTda.css chunk-5ZQXK7LM.js logo.6ce24c58.svg \
                       _next/static/b/_buildManifest.js chunk-QXKLMBZA.js _nuxt/DlAUqKxy.js \
                       index.md.BxK3_a9Z.lean.js assets/index-B3xk9Qa1.js";
        let possible = "jquery.scrollTo.js app.3f9a2c1.js logo.3f9a2c.png i18nUtil.js \
                        assets/index-qwhzkxpa.js dotnet.21mns4qp4i.wasm 507f1f77bcf86cd7.jpg \
                        550e8400-e29b-41d4-a716-446655440000.png assets/theme-darkMode.css \
                        assets/vendor-jQueryUI.js assets/my-lightBox.js app-i18nUtil.js \
                        menu-15dec2026.png prices-01feb2027.js plan-2027Q1v2.css \
                        vendor-DATEPICK.js house-facade01.jpg";
        let absent = "app.js report-20240101.pdf IMG_20240101a.jpg app-20240101.js a-1f3c9b2e.html \
                      jquery-3.7.1.min.js Roboto-SemiBold.woff2 icon-1024x768.png a-DSC01234.jpg \
                      app-settings.js 1f3c9b2e é a-éééé.js éééééa.js app-15012027.js \
                      payroll-9f86d081.pdf dump-3fa85f64.sql assets/list2026.csv \
                      main.3f2a1b9c.js.map _astro/report.pdf";
        for (paths, expected) in [
            (certain, NameHash::Certain),
            (possible, NameHash::Possible),
            (absent, NameHash::Absent),
        ] {
            for path in paths.split(' ') {
                assert_eq!(NameHash::of(path), expected, "{path}");
            }
        }
    }
}
