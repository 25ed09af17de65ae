//! Derives the names of tracks from the paths of their playlists.

/// Names that relays use for other resources.
const RESERVED: [&str; 4] = ["index", "status", "steering", "window"];

/// File names that do not describe a quality.
const GENERIC: [&str; 4] = ["index", "playlist", "prog_index", "chunklist"];

/// Leaves room for a suffix within the limit of a track's name.
const STEM_MAX: usize = 48;

/// Returns a distinct name for each path: `hi` for `hi.m3u8`, and for `hi/index.m3u8`.
///
/// The paths are as in the multivariant playlist, so a standby arrives at the same names wherever
/// its encoder is.
pub(super) fn track_names(paths: &[&str]) -> Vec<String> {
    let stems: Vec<String> = paths.iter().map(|path| component(path, 0)).collect();
    let mut names: Vec<String> = Vec::new();
    for (path, stem) in paths.iter().zip(&stems) {
        let mut others = paths.iter().zip(&stems).filter(|other| other.0 != path);
        let is_shared = others.any(|other| other.1 == stem);
        let directory = component(path, 1);
        let is_vague = is_shared || GENERIC.contains(&stem.as_str());
        let base = if is_vague && !directory.is_empty() {
            &directory
        } else {
            stem
        };
        let is_usable = !base.is_empty() && !RESERVED.contains(&base.as_str());
        let base = if is_usable { base } else { "main" };
        // Recordings may be on a file system that ignores case.
        let is_free = |name: &String| !names.iter().any(|it| it.eq_ignore_ascii_case(name));
        let numbered = (2..=paths.len()).map(|number| format!("{base}-{number}"));
        let name = std::iter::once(base.to_owned())
            .chain(numbered)
            .find(is_free);
        names.push(name.expect("there are more candidates than earlier names"));
    }
    names
}

/// The file's stem (0) or its directory (1), with only characters that are safe in URLs.
fn component(path: &str, from_end: usize) -> String {
    let path = path.split(['?', '#']).next().unwrap_or_default();
    let part = path.rsplit('/').nth(from_end).unwrap_or_default();
    let stem = match part.rsplit_once('.') {
        Some((stem, _)) if from_end == 0 => stem,
        _ => part,
    };
    let safe = |letter: char| match letter {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '_' => letter,
        _ => '-',
    };
    let name: String = stem.chars().take(STEM_MAX).map(safe).collect();
    name.trim_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::segment::is_track_name;

    #[test]
    fn names_follow_the_file_or_its_directory() {
        for (paths, names) in [
            (["hi.m3u8?t=a/b", "http://e/x/lo.m3u8"], ["hi", "lo"]),
            (["hi/index.m3u8", "lo/playlist.m3u8"], ["hi", "lo"]),
            (["hi/v.m3u8", "lo/v.m3u8"], ["hi", "lo"]),
            (["live/hi.m3u8", "live/hi.m3u8"], ["hi", "hi-2"]),
            (["v.m3u8?q=1", "v.m3u8?q=2"], ["v", "v-2"]),
            (["index.m3u8", "../window.m3u8"], ["main", "main-2"]),
            (["Saal 1.ä.m3u8", "saal-1.m3u8"], ["Saal-1", "saal-1-2"]),
        ] {
            assert_eq!(track_names(&paths), names);
        }
    }

    proptest! {
        #[test]
        fn names_are_valid_and_distinct(
            paths in prop::collection::vec("(index|a|-2|[/.?é]){0,40}", 0..16),
        ) {
            let names = track_names(&paths.iter().map(String::as_str).collect::<Vec<_>>());
            for (index, name) in names.iter().enumerate() {
                prop_assert!(is_track_name(name) && !names[..index].contains(name), "{name}");
            }
        }
    }
}
