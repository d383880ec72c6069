//! Resolves user and group names from the image's `/etc/passwd` and `/etc/group`.
//!
//! The C library would read the host's files, whose users are irrelevant in a container. The two
//! files are therefore parsed here, as in runc.

use skep_base::error::{Error, Result};

/// The user and groups of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedUser {
    pub uid: u32,
    pub gid: u32,
    /// The primary group first, then the supplementary ones.
    pub(crate) groups: Vec<u32>,
    /// The home directory, or `/` if the user has none.
    pub(crate) home: String,
}

struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

struct Group<'a> {
    name: &'a str,
    gid: u32,
    members: Vec<&'a str>,
}

/// Resolves `user`, given as `name|uid[:group|gid]`. An empty string means root. `extra` lists
/// additional groups by name or number (`--group-add`).
///
/// # Errors
/// Fails with Docker's message if the image has no such user or group.
pub fn resolve(user: &str, extra: &[String], passwd: &str, group: &str) -> Result<ResolvedUser> {
    let (name, group_name) = match user.split_once(':') {
        Some((name, group)) => (name, Some(group).filter(|g| !g.is_empty())),
        None => (user, None),
    };
    let name = if name.is_empty() { "0" } else { name };
    let number = parse_id(name)?;
    let account = accounts(passwd).find(|a| a.name == name || Some(a.uid) == number);
    let mut identity = match (&account, number) {
        (Some(account), _) => ResolvedUser {
            uid: account.uid,
            gid: account.gid,
            groups: Vec::new(),
            home: account.home.to_owned(),
        },
        (None, Some(uid)) => ResolvedUser {
            uid,
            ..ResolvedUser::default()
        },
        (None, None) => {
            return Err(Error::invalid(format!(
                "unable to find user {name}: no matching entries in passwd file"
            )));
        }
    };
    if identity.home.is_empty() {
        identity.home = "/".to_owned();
    }
    match group_name {
        Some(requested) => {
            identity.gid = find_group(requested, group)?;
            identity.groups.push(identity.gid);
        }
        None => {
            identity.groups.push(identity.gid);
            if let Some(account) = &account {
                let member = groups(group).filter(|g| g.members.contains(&account.name));
                identity.groups.extend(member.map(|g| g.gid));
            }
        }
    }
    for name in extra {
        identity.groups.push(find_group(name, group)?);
    }
    let mut seen = std::collections::HashSet::new();
    identity.groups.retain(|gid| seen.insert(*gid));
    Ok(identity)
}

/// Parses a numeric user or group ID. Returns `None` for a name, and fails if the ID is out of
/// range.
fn parse_id(name: &str) -> Result<Option<u32>> {
    match name.parse::<i64>() {
        Err(_) => Ok(None),
        Ok(id) if (0..=i64::from(i32::MAX)).contains(&id) => Ok(u32::try_from(id).ok()),
        Ok(_) => Err(Error::invalid(
            "uids and gids must be in range 0-2147483647",
        )),
    }
}

fn find_group(name: &str, text: &str) -> Result<u32> {
    let number = parse_id(name)?;
    groups(text)
        .find(|g| g.name == name || Some(g.gid) == number)
        .map(|g| g.gid)
        .or(number)
        .ok_or_else(|| {
            Error::invalid(format!(
                "unable to find group {name}: no matching entries in group file"
            ))
        })
}

/// Parses `/etc/passwd`. Skips malformed lines, as other readers of these files do.
fn accounts(text: &str) -> impl Iterator<Item = Account<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        let name = fields
            .next()
            .filter(|n| !n.is_empty() && !n.starts_with('#'))?;
        let uid = fields.nth(1)?.parse().ok()?;
        let gid = fields.next()?.parse().ok()?;
        let home = fields.nth(1).unwrap_or_default();
        Some(Account {
            name,
            uid,
            gid,
            home,
        })
    })
}

fn groups(text: &str) -> impl Iterator<Item = Group<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        let name = fields
            .next()
            .filter(|n| !n.is_empty() && !n.starts_with('#'))?;
        let gid = fields.nth(1)?.parse().ok()?;
        let members = fields.next().unwrap_or_default().split(',').collect();
        Some(Group { name, gid, members })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n# note\nbroken\n\
                          web:x:33:33:www:/var/www:/bin/false\nnohome:x:40:41::";
    const GROUP: &str = "root:x:0:\nwww:x:33:\nstaff:x:50:web,joe\naudio:x:29:joe,web";

    fn resolve_user(user: &str, extra: &[&str]) -> Result<ResolvedUser> {
        let extra: Vec<String> = extra.iter().map(|e| (*e).to_owned()).collect();
        resolve(user, &extra, PASSWD, GROUP)
    }

    fn identity(uid: u32, gid: u32, groups: &[u32], home: &str) -> ResolvedUser {
        ResolvedUser {
            uid,
            gid,
            groups: groups.to_vec(),
            home: home.to_owned(),
        }
    }

    #[test]
    fn names_and_numbers_are_found_in_the_images_files() {
        assert_eq!(
            resolve_user("", &[]).unwrap(),
            identity(0, 0, &[0], "/root")
        );
        let web = identity(33, 33, &[33, 50, 29], "/var/www");
        assert_eq!(resolve_user("web", &[]).unwrap(), web);
        assert_eq!(resolve_user("33", &[]).unwrap(), web);
        assert_eq!(
            resolve_user("web:staff", &[]).unwrap(),
            identity(33, 50, &[50], "/var/www")
        );
        assert_eq!(
            resolve_user("web:7", &[]).unwrap(),
            identity(33, 7, &[7], "/var/www")
        );
        assert_eq!(
            resolve_user("1000", &[]).unwrap(),
            identity(1000, 0, &[0], "/")
        );
        assert_eq!(
            resolve_user("nohome", &["audio", "99"]).unwrap(),
            identity(40, 41, &[41, 29, 99], "/")
        );
        assert_eq!(resolve("", &[], "", "").unwrap(), identity(0, 0, &[0], "/"));
    }

    #[test]
    fn unknown_names_are_rejected_with_docker_messages() {
        assert_eq!(
            resolve_user("ghost", &[]).unwrap_err().message,
            "unable to find user ghost: no matching entries in passwd file"
        );
        assert_eq!(
            resolve_user("web:ghosts", &[]).unwrap_err().message,
            "unable to find group ghosts: no matching entries in group file"
        );
        for user in ["99999999999", "-1", "web:2147483648"] {
            assert_eq!(
                resolve_user(user, &[]).unwrap_err().message,
                "uids and gids must be in range 0-2147483647"
            );
        }
    }
}
