//! Parses a custom seccomp profile in Docker's JSON format.

use super::{
    ALLOW, CompareOp, Condition, EPERM, ERRNO, KILL_PROCESS, KILL_THREAD, LOG, Profile, Rule,
    TRACE, TRAP,
};
use crate::capabilities::Capabilities;
use serde::Deserialize;
use skep_base::error::{Error, Result};

/// Most conditions in one rule. A BPF jump over the rule must fit in eight bits.
const CONDITIONS_MAX: usize = 32;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProfileJson {
    default_action: String,
    #[serde(default)]
    default_errno_ret: Option<u32>,
    #[serde(default)]
    syscalls: Option<Vec<SyscallEntry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SyscallEntry {
    #[serde(default)]
    name: String,
    #[serde(default)]
    names: Vec<String>,
    action: String,
    #[serde(default)]
    errno_ret: Option<u32>,
    #[serde(default)]
    args: Option<Vec<Argument>>,
    #[serde(default)]
    includes: Option<Filter>,
    #[serde(default)]
    excludes: Option<Filter>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Argument {
    index: u8,
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

#[derive(Default, Deserialize)]
struct Filter {
    #[serde(default)]
    caps: Option<Vec<String>>,
    #[serde(default)]
    arches: Option<Vec<String>>,
}

/// Parses a profile for a process that has `capabilities`.
///
/// # Errors
/// Fails on invalid JSON, or on an unsupported action, operator or argument index.
pub(crate) fn parse(text: &str, capabilities: Capabilities) -> Result<Profile> {
    let document: ProfileJson = serde_json::from_str(text)
        .map_err(|e| Error::invalid(format!("Decoding seccomp profile failed: {e}")))?;
    let mut rules = Vec::new();
    for entry in document.syscalls.unwrap_or_default() {
        if !applies(&entry, capabilities) {
            continue;
        }
        let mut syscalls = entry.names;
        if !entry.name.is_empty() {
            syscalls.push(entry.name);
        }
        let conditions = entry.args.unwrap_or_default();
        if conditions.len() > CONDITIONS_MAX {
            return Err(Error::invalid(format!(
                "the seccomp rule for {syscalls:?} has more than {CONDITIONS_MAX} args: split it"
            )));
        }
        rules.push(Rule {
            syscalls,
            action: parse_action(&entry.action, entry.errno_ret)?,
            conditions: conditions
                .iter()
                .map(parse_condition)
                .collect::<Result<_>>()?,
        });
    }
    Ok(Profile {
        default: parse_action(&document.default_action, document.default_errno_ret)?,
        rules,
    })
}

/// Returns Docker's name for the native architecture, which is Go's name.
fn native_arch() -> &'static str {
    if cfg!(target_arch = "aarch64") {
        "arm64"
    } else if cfg!(target_arch = "arm") {
        "arm"
    } else {
        "amd64"
    }
}

fn applies(entry: &SyscallEntry, capabilities: Capabilities) -> bool {
    let has = |name: &String| Capabilities::parse(name).is_ok_and(|c| capabilities.contains(c));
    let is_native = |arch: &String| arch == native_arch();
    let included = entry.includes.as_ref().is_none_or(|filter| {
        filter
            .arches
            .as_ref()
            .is_none_or(|list| list.is_empty() || list.iter().any(is_native))
            && filter.caps.as_ref().is_none_or(|list| list.iter().all(has))
    });
    let excluded = entry.excludes.as_ref().is_some_and(|filter| {
        filter
            .arches
            .as_ref()
            .is_some_and(|list| list.iter().any(is_native))
            || filter
                .caps
                .as_ref()
                .is_some_and(|list| list.iter().any(has))
    });
    included && !excluded
}

fn parse_action(name: &str, errno: Option<u32>) -> Result<u32> {
    let data = |default: u32| errno.unwrap_or(default) & 0xffff;
    Ok(match name {
        "SCMP_ACT_ALLOW" => ALLOW,
        "SCMP_ACT_ERRNO" => ERRNO | data(EPERM),
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => KILL_THREAD,
        "SCMP_ACT_KILL_PROCESS" => KILL_PROCESS,
        "SCMP_ACT_TRAP" => TRAP,
        "SCMP_ACT_TRACE" => TRACE | data(EPERM),
        "SCMP_ACT_LOG" => LOG,
        _ => {
            return Err(Error::invalid(format!(
                "invalid seccomp profile: action '{name}' is not supported"
            )));
        }
    })
}

fn parse_condition(argument: &Argument) -> Result<Condition> {
    let (op, value) = match argument.op.as_str() {
        "SCMP_CMP_EQ" => (CompareOp::Equal, argument.value),
        "SCMP_CMP_NE" => (CompareOp::NotEqual, argument.value),
        "SCMP_CMP_LT" => (CompareOp::Less, argument.value),
        "SCMP_CMP_LE" => (CompareOp::LessOrEqual, argument.value),
        "SCMP_CMP_GE" => (CompareOp::GreaterOrEqual, argument.value),
        "SCMP_CMP_GT" => (CompareOp::Greater, argument.value),
        // `value` is the mask, and `value_two` is the expected result.
        "SCMP_CMP_MASKED_EQ" => (CompareOp::Masked(argument.value), argument.value_two),
        other => {
            return Err(Error::invalid(format!(
                "invalid seccomp profile: operator '{other}' is not supported"
            )));
        }
    };
    if argument.index > 5 {
        return Err(Error::invalid(format!(
            "invalid seccomp profile: a call has arguments 0 to 5, not {}",
            argument.index
        )));
    }
    Ok(Condition {
        argument: argument.index,
        op,
        value,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_and_architectures_choose_the_rules() {
        let text = r#"{"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 38, "syscalls": [
            {"names": ["read"], "action": "SCMP_ACT_ALLOW"},
            {"names": ["mount"], "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_SYS_ADMIN"]}},
            {"name": "clone", "action": "SCMP_ACT_ALLOW", "excludes": {"caps": ["CAP_SYS_ADMIN"]},
             "args": [{"index": 0, "value": 255, "valueTwo": 1, "op": "SCMP_CMP_MASKED_EQ"}]},
            {"names": ["tuxcall"], "action": "SCMP_ACT_TRAP", "includes": {"arches": ["vax"]}}
        ]}"#;
        let none = parse(text, Capabilities { bits: 0 }).unwrap();
        assert_eq!(none.default, ERRNO | 38);
        let names: Vec<&str> = none.rules.iter().map(|r| r.syscalls[0].as_str()).collect();
        assert_eq!(names, ["read", "clone"]);
        assert_eq!(none.rules[1].conditions[0].op, CompareOp::Masked(255));
        let admin = parse(text, Capabilities::SYS_ADMIN).unwrap();
        assert_eq!(admin.rules[1].syscalls, ["mount"]);
    }

    #[test]
    fn invalid_profile_is_rejected_with_the_reason() {
        let message = |text: &str| parse(text, Capabilities { bits: 0 }).unwrap_err().message;
        let args = [r#"{"index": 0, "value": 1, "op": "SCMP_CMP_GE"}"#; 64].join(",");
        let rule = format!(r#"{{"name": "read", "action": "SCMP_ACT_ALLOW", "args": [{args}]}}"#);
        let long = format!(r#"{{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{rule}]}}"#);
        assert!(message(&long).contains("split it"));
        assert!(message("{").starts_with("Decoding seccomp profile failed"));
        assert!(message(r#"{"defaultAction": "SCMP_ACT_SING"}"#).contains("SCMP_ACT_SING"));
    }
}
