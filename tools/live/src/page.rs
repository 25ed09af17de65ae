//! The player's page, the list of rooms, the status page, and the files that they load.

use maud::{DOCTYPE, Html, html};

use crate::{
    peers::{RelayState, RelayStatus},
    status::{EventStatus, table},
};

/// Content security policy of all pages. Relays come and go while a page is open, so media may
/// come from any host. Code comes only from this relay; hls.js starts its worker from a blob.
pub(crate) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src data:; worker-src blob:; connect-src http: https:; media-src blob: http: https:; \
    base-uri 'none'; form-action 'none'";

/// The name contains the version, so browsers may keep the file.
const HLS: &str = "hls-1.7.5.min.js";
const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The file whose download time ranks relays. It takes two round trips on a new connection.
static PROBE: [u8; 16 * 1024] = [0; 16 * 1024];

/// A file under `/NAME/`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asset {
    pub(crate) content_type: &'static str,
    pub(crate) body: &'static [u8],
    /// Whether this name has the same content in every release.
    pub(crate) is_immutable: bool,
}

/// Looks up a file by its name.
pub(crate) fn asset(file: &str) -> Option<Asset> {
    let (content_type, body): (_, &[u8]) = match file {
        HLS => (SCRIPT, include_bytes!("../assets/hls.min.js")),
        "hls.LICENSE" => ("text/plain", include_bytes!("../assets/hls.LICENSE")),
        "player.js" => (SCRIPT, include_bytes!("../assets/player.js")),
        "menus.mjs" => (SCRIPT, include_bytes!("../assets/menus.mjs")),
        "pool.js" => (SCRIPT, include_bytes!("../assets/pool.js")),
        "status.js" => (SCRIPT, include_bytes!("../assets/status.js")),
        "page.css" => ("text/css", include_bytes!("../assets/page.css")),
        "probe.bin" => ("application/octet-stream", &PROBE),
        _ => return None,
    };
    Some(Asset {
        content_type,
        body,
        is_immutable: file == HLS,
    })
}

/// The page at `/NAME`.
pub(crate) fn player(name: &str) -> String {
    let playlist = format!("{name}/index.m3u8");
    let body = html! {
        body.player data-state="connecting" {
            header {
                h1 { (name) }
                span #badge .badge { "Connecting" }
                span #title dir="auto" {}
                span #viewers {}
            }
            main {
                div.screen {
                    video autoplay muted playsinline aria-label={ "Video of " (name) } {}
                    p #notice role="status" dir="auto" { "Connecting…" }
                }
                div.controls {
                    button #sound type="button" hidden { "Turn on sound" }
                    button #catch-up type="button" hidden { "Go to live" }
                    label hidden { "Language" select #language {} }
                    label hidden { "Subtitles" select #subtitles {} }
                    label hidden { "Quality" select #quality {} }
                }
                noscript { p { "Without JavaScript, open the playlist in a player." } }
            }
            footer {
                a href=(playlist) { "Playlist for other players" }
                a href={ (name) "/status" } { "Status" }
                a href="./" { "All rooms" }
                span #relay {}
            }
            script defer src={ (name) "/" (HLS) } {}
            script type="module" src={ (name) "/player.js" } {}
        }
    };
    document(name, &format!("{name}/page.css"), &body)
}

/// The page at `/NAME/status`.
pub(crate) fn status(name: &str, status: &EventStatus) -> String {
    let body = html! {
        body {
            p #offline .warning role="alert" hidden {
                "This relay does not answer. The figures are out of date."
            }
            main {
                header { h1 { (table::headline(name, status)) } }
                dl {
                    @for (label, value) in table::facts(status) {
                        div class=(label) { dt { (label) } dd { (value) } }
                    }
                }
                @for warning in table::warnings(status) { p.warning { (warning) } }
                (relays(status))
            }
            footer {
                a href={ "../" (name) } { "Watch" }
                a href="status.json" { "JSON" }
                a href="../metrics" { "Metrics" }
            }
            script type="module" src="status.js" {}
        }
    };
    document(&format!("Status of {name}"), "page.css", &body)
}

/// The page at `/`.
pub(crate) fn rooms(rooms: &[RelayStatus]) -> String {
    let first = rooms.first().map_or_default(room_name);
    let body = html! {
        body {
            p #offline .warning role="alert" hidden { "This relay does not answer." }
            header { h1 { "Rooms" } }
            main { ul.rooms { @for status in rooms { (room(status)) } } }
            script type="module" src={ (first) "/status.js" } {}
        }
    };
    document("Rooms", &format!("{first}/page.css"), &body)
}

fn room(status: &RelayStatus) -> Html {
    let badge = match status.state {
        _ if status.audience.on_break => "Break",
        RelayState::Live => "Live",
        RelayState::Stalled => "Interrupted",
        RelayState::Ended => "Ended",
        RelayState::Waiting if status.problems.is_empty() => "Not started",
        RelayState::Waiting | RelayState::Unreachable => "Unavailable",
    };
    html! {
        li data-state=(badge.to_lowercase()) {
            a href=(room_name(status)) {
                h2 { (room_name(status)) }
                span.badge { (badge) }
                span.viewers { (status.audience.viewers_total) " watching" }
                @if let Some(title) = &status.audience.title { p dir="auto" { (title) } }
            }
        }
    }
}

fn room_name(status: &RelayStatus) -> &str {
    status.app.split('.').next().unwrap_or_default()
}

fn relays(status: &EventStatus) -> Html {
    html! {
        table aria-label="Relays" {
            thead { tr { @for column in table::COLUMNS { th scope="col" { (column) } } } }
            tbody {
                @for row in &status.relays {
                    @let cells = table::cells(row);
                    tr data-state=(cells[1]) {
                        th scope="row" { a href=(row.status.url) rel="noreferrer" { (cells[0]) } }
                        @for (column, cell) in table::COLUMNS.iter().zip(&cells).skip(1) {
                            td data-column=(column) { (cell) }
                        }
                    }
                }
            }
        }
    }
}

fn document(title: &str, style: &str, body: &Html) -> String {
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="referrer" content="no-referrer";
                title { (title) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href=(style);
            }
            (body)
        }
    };
    document.into_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::event::tests::example;

    #[test]
    fn text_from_relays_stays_text() {
        let page = status("hall1", &example());
        assert!(page.contains("recording: &lt;disk&gt; is full"), "{page}");
    }

    #[test]
    fn name_of_the_library_has_its_version() {
        let version = HLS.trim_start_matches("hls-").trim_end_matches(".min.js");
        let code = std::str::from_utf8(asset(HLS).unwrap().body).unwrap();
        assert!(code.contains(&format!("\"{version}\"")));
    }
}
