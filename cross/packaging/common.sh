# shellcheck shell=sh
# Functions for the scripts that build and install packages. A script that is
# shipped gets a copy of this file in place of the line that sources it.

# Prints the target that an ELF file is for: x86_64, aarch64 or armv7. Prints
# nothing for any other file.
target_of() {
    case $(od -An -v -N20 -tx1 "$1" 2>/dev/null | tr -d ' \n') in
    7f454c4602*3e00) echo x86_64 ;;
    7f454c4602*b700) echo aarch64 ;;
    7f454c4601*2800) echo armv7 ;;
    esac
}

# Prints Debian's name for a target.
debian_arch() {
    case $1 in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    armv7) echo armhf ;;
    esac
}

# Prints the target for the system whose root is $1: that of the installed skep,
# or else that of the userland. Not the kernel's: 32-bit Raspberry Pi OS boots a
# 64-bit one.
system_target() {
    for program in usr/local/bin/skep usr/bin/skep usr/bin/env; do
        target_of "$1/$program" | grep . && break
    done || true
}

# The installers of earlier versions put the units into
# /etc/systemd/system, where they hide newer ones. Removes them from the system
# whose root is $1, unless they were edited. $2 is the directory of the new units.
retire_old_units() {
    for unit in skep.service skep-containers.service; do
        old=$1/etc/systemd/system/$unit
        if [ ! -f "$old" ] || [ -L "$old" ]; then continue; fi
        case $(sha256sum <"$old" | cut -c1-16) in
        f79df8e86e4ff874 | 400bda427cef73a5 | 46942a3f31983d75 | c89080f2c94648a9 | 08f151446e35e97e)
            repoint_unit "$1" "$2/$unit"
            rm "$old"
            ;;
        *) echo "skep: $old was edited, so it stays in use instead of $2/$unit" >&2 ;;
        esac
    done
}

# If a unit of that name is enabled below the root $1, points its link to the file $2.
repoint_unit() {
    link=$1/etc/systemd/system/multi-user.target.wants/${2##*/}
    [ ! -L "$link" ] || ln -sfn "$2" "$link"
}

# Makes systemd, udev and NetworkManager read their files again.
reload_system() {
    systemctl daemon-reload
    systemd-tmpfiles --create skep-veths.conf 2>/dev/null || true
    # A host may have no NetworkManager.
    nmcli general reload conf 2>/dev/null || true
    # A container may have systemd without udev.
    udevadm control --reload 2>/dev/null || true
}

# Waits up to a minute for the agent to answer the client $1, or prints its log.
wait_for_agent() {
    tries=60
    until "$1" version >/dev/null 2>&1; do
        tries=$((tries - 1))
        if [ "$tries" -eq 0 ]; then
            journalctl -u skep -n 20 --no-pager >&2
            return 1
        fi
        sleep 1
    done
}
