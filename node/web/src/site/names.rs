//! What the name of a file and its first bytes show: its media type and its character set.

use hyper::HeaderMap;

/// Browsers search this many bytes for a page's character set.
const PRESCAN_BYTES: usize = 1_024;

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
