//! Assigns roles from kernel peer credentials.
//!
//! The node's own user, root and the group `opus-admin` are `admin`; the group `opus` is `app`.
//! A client is a member if its process has the group, or if `/etc/group` lists its user. The file
//! is read for each client, so a new member needs no restart of the node.

use std::fs;

use super::{Barred, Peer};
use crate::{message::Role, sys};

/// Group whose members are admins.
const GROUP_ADMIN: &str = "opus-admin";

/// Group whose members may use applications.
const GROUP_APP: &str = "opus";

/// Maps local users to roles.
#[derive(Clone, Debug)]
pub struct Roles {
    own_uid: u32,
    barred: Barred,
    /// Fixed account files, or `None` to read the system's files for each client.
    accounts: Option<Accounts>,
}

/// The contents of `/etc/passwd` and `/etc/group`.
#[derive(Clone, Debug)]
struct Accounts {
    passwd: String,
    group: String,
}

impl Roles {
    /// For a node that runs as `own_uid`, with the content of `/etc/passwd` and `/etc/group`.
    pub fn new(own_uid: u32, passwd: impl Into<String>, group: impl Into<String>) -> Self {
        Self {
            own_uid,
            barred: Barred::default(),
            accounts: Some(Accounts {
                passwd: passwd.into(),
                group: group.into(),
            }),
        }
    }

    /// This process's user and this machine's groups; a file that cannot be read has no members.
    pub fn of_this_machine() -> Self {
        Self {
            own_uid: sys::own_uid(),
            barred: Barred::default(),
            accounts: None,
        }
    }

    /// This machine's id of the group `opus`.
    pub(crate) fn app_gid() -> Option<u32> {
        Some(Accounts::of_this_machine().group(GROUP_APP)?.0)
    }

    /// This machine's id of the group `opus-admin`.
    pub(crate) fn admin_gid() -> Option<u32> {
        Some(Accounts::of_this_machine().group(GROUP_ADMIN)?.0)
    }

    /// Excludes the `barred` processes, regardless of their user.
    #[must_use]
    pub fn without(self, barred: Barred) -> Self {
        Self { barred, ..self }
    }

    /// Returns the peer with these credentials, or `None` if it has no role.
    pub fn peer(&self, uid: u32, gid: u32, pid: Option<i32>) -> Option<Peer> {
        if self.barred.holds(pid) {
            return None;
        }
        let role = if uid == self.own_uid || uid == 0 {
            Role::Admin
        } else if let Some(accounts) = &self.accounts {
            accounts.role(uid, &[gid])?
        } else {
            let status = pid.and_then(sys::process_status);
            let mut gids = supplementary_groups(&status.unwrap_or_default(), uid);
            gids.push(gid);
            Accounts::of_this_machine().role(uid, &gids)?
        };
        Some(Peer {
            role,
            uid: Some(uid),
            pid,
            scope: None,
        })
    }
}

impl Accounts {
    /// A file that cannot be read has no entries.
    fn of_this_machine() -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        Self {
            passwd: read("/etc/passwd"),
            group: read("/etc/group"),
        }
    }

    /// The id of a group, and the names of its members, separated by commas.
    fn group(&self, name: &str) -> Option<(u32, &str)> {
        let is_group = |line: &&str| line.split(':').next() == Some(name);
        let mut fields = self.group.lines().find(is_group)?.split(':').skip(2);
        let id = fields.next()?.parse().ok()?;
        Some((id, fields.next().unwrap_or_default()))
    }

    fn role(&self, uid: u32, gids: &[u32]) -> Option<Role> {
        let user = self.user(uid);
        let is_member = |group| {
            self.group(group).is_some_and(|(id, members)| {
                gids.contains(&id) || members.split(',').any(|member| Some(member) == user)
            })
        };
        if is_member(GROUP_ADMIN) {
            return Some(Role::Admin);
        }
        is_member(GROUP_APP).then_some(Role::App)
    }

    fn user(&self, uid: u32) -> Option<&str> {
        self.passwd.lines().find_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next()?;
            let id: u32 = fields.nth(1)?.parse().ok()?;
            (id == uid).then_some(name)
        })
    }
}

/// The groups in a process's `/proc/PID/status`. None unless the process has the effective user
/// `uid`: the client may have exited, and its process id may be in use again.
fn supplementary_groups(status: &str, uid: u32) -> Vec<u32> {
    let numbers = |name: &str| -> Vec<u32> {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let words = line.unwrap_or_default().split_whitespace();
        words.filter_map(|word| word.parse().ok()).collect()
    };
    if numbers("Uid:").get(1) == Some(&uid) {
        numbers("Groups:")
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roles() -> Roles {
        Roles::new(
            1000,
            "root:x:0:0::/root:/bin/sh\nann:x:1001:1001::/:\n\
             ben:x:1002:1002::/:\neve:x:1003:7::/:\n",
            "root:x:0:\nopus-admin:x:90:ann,zoe\nopus:x:91:ben\n",
        )
    }

    fn role(uid: u32, gid: u32) -> Option<Role> {
        roles().peer(uid, gid, Some(1)).map(|peer| peer.role)
    }

    #[test]
    fn own_user_root_and_admin_group_are_admins() {
        assert_eq!(role(1000, 5), Some(Role::Admin));
        assert_eq!(role(0, 0), Some(Role::Admin));
        assert_eq!(role(1001, 1001), Some(Role::Admin));
        assert_eq!(role(1003, 90), Some(Role::Admin));
    }

    #[test]
    fn groups_of_another_users_process_do_not_count() {
        let status = "Name:\tx\nUid:\t7\t7\t7\t7\nGid:\t1\t1\t1\t1\nGroups:\t90 91 \n";
        assert_eq!(supplementary_groups(status, 7), [90, 91]);
        assert!(supplementary_groups(status, 8).is_empty());
    }

    #[test]
    fn barred_process_has_no_role_until_it_exits() {
        let barred = Barred::default();
        let roles = roles().without(barred.clone());
        let started = barred.start(|| Ok::<_, ()>((Some(42), "started")));
        assert_eq!(started, Ok("started"));
        assert_eq!(roles.peer(1000, 5, Some(42)), None);
        assert!(roles.peer(1000, 5, Some(43)).is_some());
        barred.end(42);
        assert!(roles.peer(1000, 5, Some(42)).is_some());
    }

    #[test]
    fn opus_group_is_app_and_others_have_no_role() {
        assert_eq!(role(1002, 1002), Some(Role::App));
        assert_eq!(role(1003, 91), Some(Role::App));
        assert_eq!(role(1003, 7), None);
        assert_eq!(role(4242, 4242), None);
    }
}
