//! The marked block in `/etc/hosts`. All other bytes of the file stay as they are.

use core::net::Ipv4Addr;
use std::fmt::Write;

use crate::directory::{ZONES, without_zone};

pub const PATH: &str = "/etc/hosts";

/// With its line break, so that a last line without one is restored too.
const BEGIN: &str = "\n# BEGIN Opus: `opus-node reach off` removes these lines\n";
const END: &str = "# END Opus\n";

/// Returns the block for these hosts, whose names lack a zone.
///
/// Root writes what an unprivileged node has sent, so anything but DNS labels is left out.
pub fn block<'a>(hosts: impl IntoIterator<Item = (Ipv4Addr, &'a [String])>) -> String {
    let is_label = |label: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        !label.is_empty() && label.bytes().all(is_plain)
    };

    let mut block = BEGIN.to_owned();
    for (address, names) in hosts {
        let names = names.iter().filter(|name| name.split('.').all(is_label));
        let names: Vec<_> = (names.flat_map(|it| ZONES.map(|zone| it.clone() + zone))).collect();
        if !names.is_empty() {
            writeln!(block, "{address} {}", names.join(" ")).expect("a string accepts text");
        }
    }
    block + END
}

pub fn has_block(file: &[u8]) -> bool {
    String::from_utf8_lossy(file).contains(BEGIN.trim())
}

/// Returns `file` without its blocks. Lines that someone has added within one stay.
pub fn without_block(file: &[u8]) -> Vec<u8> {
    let (mut rest, mut is_inside, mut lacks_break) = (Vec::new(), false, false);
    let mut lines = file.split_inclusive(|&byte| byte == b'\n').peekable();
    let is_begin = |line: &[u8]| line.trim_ascii() == BEGIN.trim().as_bytes();
    while let Some(line) = lines.next() {
        let text = String::from_utf8_lossy(line);
        if line == b"\n" && lines.next_if(|next| is_begin(next)).is_some() {
            is_inside = true;
        } else if is_begin(line) {
            is_inside = true;
            lacks_break |= rest.pop_if(|byte| *byte == b'\n').is_some();
        } else if text.trim() == END.trim() {
            is_inside = false;
        } else if !(is_inside && is_ours(&text)) {
            rest.extend(std::mem::take(&mut lacks_break).then_some(b'\n'));
            rest.extend(line);
        }
    }
    rest
}

fn is_ours(line: &str) -> bool {
    let mut names = line.split_whitespace().skip(1).peekable();
    names.peek().is_some() && names.all(|name| without_zone(name).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nas() -> String {
        let names = ["nas", "bank.example\n1.2.3.4 x", "a b", ""].map(String::from);
        block([(Ipv4Addr::new(10, 119, 3, 4), &names[..])])
    }

    #[test]
    fn a_block_has_only_names_of_our_zones() {
        let line = "10.119.3.4 nas.opus nas.opus.internal\n";
        assert_eq!(nas(), [BEGIN, line, END].concat());
    }

    #[test]
    fn removal_restores_any_file_exactly() {
        let files: [&[u8]; 6] = [
            b"",
            b"\n",
            b"127.0.0.1 localhost\n",
            b"127.0.0.1 localhost",
            b"# caf\xe9\r\n::1 localhost\r\n\r\n",
            b"10.0.0.1 my.opus\n\n",
        ];
        for file in files {
            for blocks in 0..3 {
                let changed = [file, nas().repeat(blocks).as_bytes()].concat();
                assert_eq!(without_block(&changed), file);
            }
        }
    }

    #[test]
    fn lines_that_were_added_meanwhile_stay() {
        let inside = nas().replace(END, "10.0.0.2 inside\n# END Opus\n");
        let file = format!("10.0.0.1 before{inside}10.0.0.3 after.opus\n");
        let rest = b"10.0.0.1 before\n10.0.0.2 inside\n10.0.0.3 after.opus\n";
        assert_eq!(without_block(file.as_bytes()), rest);

        let torn = format!("a\n{}10.0.0.3 after\n", nas().replace(END, ""));
        assert_eq!(without_block(torn.as_bytes()), b"a\n10.0.0.3 after\n");
    }
}
