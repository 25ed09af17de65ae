//! The page's section with the commands for lending less.

use std::path::{Path, absolute};

use maud::{Html, html};
use opus_ipc::{
    endpoint::{NETWORK, SYSTEM_DIR},
    message::Status,
};

use super::words::{self, Unit};

/// Values of `carry`, from most to least work for others.
const POLICIES: [&str; 4] = ["all", "attached", "own", "nothing"];

/// Upload limits to suggest, bit/s, descending. The smallest still leaves room for membership.
const UP_STEPS: [u64; 5] = [50_000_000, 20_000_000, 5_000_000, 2_000_000, 500_000];

/// Monthly limits to suggest, bytes, descending.
const MONTH_STEPS: [u64; 3] = [1 << 40, 250 << 30, 100 << 30];

/// A change that lends less than the node does now.
struct Suggestion {
    /// Identifies the row across updates.
    id: &'static str,
    effect: String,
    /// Options of `opus-node limit`.
    options: String,
}

pub(super) fn section(status: &Status) -> Html {
    let selector = selector(status);
    let content = html! {
        p {
            "Run a command in a terminal on this computer. It takes effect at once, and the \
             change survives a restart. You can choose any amount; " code { "none" }
            " removes a limit."
            @if Path::new(&status.socket).starts_with(SYSTEM_DIR) {
                " This node is a system service: put " code { "sudo" } " before the command, \
                 unless you are in the group " code { "opus-admin" } "."
            }
        }
        ul #commands .commands {
            @for Suggestion { id, effect, options } in suggestions(status) {
                li id={ "lend-" (id) } {
                    span { (effect) }
                    code { "opus-node limit" (options) (selector) }
                    button .copy type="button" aria-label={ "Copy command: " (effect) } { "Copy" }
                }
            }
        }
    };
    super::section("lend", "Lend less", &content)
}

fn suggestions(status: &Status) -> Vec<Suggestion> {
    let limits = status.limits.unwrap_or_default();
    let current = status.carry.as_deref().unwrap_or(POLICIES[0]);
    let stricter = POLICIES.iter().skip_while(|&&it| it != current).skip(1);
    let warning = if status.reach == "yes" {
        ". This ends the relay through which homes reach each other"
    } else {
        ""
    };
    let carry = stricter.map(|&policy| {
        let meaning = words::carry(policy).unwrap_or_default();
        Suggestion {
            id: policy,
            effect: meaning.replacen("forwards", "Forward", 1) + warning,
            options: format!(" --carry {policy}"),
        }
    });
    let up = half_of(limits.up, &UP_STEPS).map(|step| Unit::Rate.limit(step));
    let up = up.map(|rate| Suggestion {
        id: "up",
        effect: format!("Upload at most {rate}"),
        options: format!(" --up {}", rate.replace(' ', "")),
    });
    let month = half_of(limits.month, &MONTH_STEPS).map(|step| Unit::Bytes.limit(step));
    let month = month.map(|size| Suggestion {
        id: "month",
        effect: format!("Transfer at most {size} a month"),
        options: format!(" --month {}", size.replace(' ', "")),
    });
    let show = Suggestion {
        id: "show",
        effect: "Show all limits and where they were set".to_owned(),
        options: String::new(),
    };
    carry.chain(up).chain(month).chain([show]).collect()
}

/// The largest of `steps` that is at most half of `limit`.
fn half_of(limit: Option<u64>, steps: &[u64]) -> Option<u64> {
    let half = limit.unwrap_or(u64::MAX) / 2;
    steps.iter().copied().find(|&step| step <= half)
}

/// The option that selects this node; empty if commands find it by themselves.
pub(super) fn selector(status: &Status) -> String {
    let Status {
        socket, network, ..
    } = status;
    let is_default = |dir| Path::new(socket).ends_with(format!("{dir}/{network}.sock"));
    let in_runtime_dir = socket.starts_with("/run/") && is_default("opus");
    let in_data_dir = is_default(&format!(".local/share/opus/{network}/run"));
    match (in_runtime_dir || in_data_dir, network == NETWORK) {
        (true, true) => String::new(),
        (true, false) => format!(" --network {}", quoted(network)),
        (false, _) => {
            // The reader's terminal has another working directory than the node.
            let socket = absolute(socket).unwrap_or_else(|_| socket.into());
            format!(" --socket {}", quoted(&socket.to_string_lossy()))
        }
    }
}

/// `text` as one word for a shell.
fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::sample, *};

    fn options(status: &Status) -> String {
        let suggestions = suggestions(status).into_iter();
        suggestions.map(|it| it.options).collect()
    }

    #[test]
    fn suggests_only_changes_that_lend_less() {
        let mut status = sample::status();
        let all = " --carry attached --carry own --carry nothing --up 5Mbit/s --month 250GiB";
        assert_eq!(options(&status), all);
        status.carry = Some("own".to_owned());
        let limits = status.limits.as_mut().unwrap();
        (limits.up, limits.month) = (Some(600_000), None);
        assert_eq!(options(&status), " --carry nothing --month 1TiB");
    }

    #[test]
    fn command_selects_this_node() {
        let of = |network: &str, socket: &str| {
            selector(&Status {
                network: network.to_owned(),
                socket: socket.to_owned(),
                ..sample::status()
            })
        };
        assert_eq!(of("main", "/run/opus/main.sock"), "");
        let without_runtime_dir = "/u/.local/share/opus/main/run/main.sock";
        assert_eq!(of("main", without_runtime_dir), "");
        let lab = of("lab", "/run/user/1000/opus/lab.sock");
        assert_eq!(lab, " --network lab");
        let odd = of("main", "/srv/it's $HOME/s");
        assert_eq!(odd, r" --socket '/srv/it'\''s $HOME/s'");
        assert!(of("main", "relative").starts_with(" --socket /"));
    }
}
