#!/bin/sh
# Sets a board up to run unattended. A card runs this at its first boot, and the
# agent at each start, so that a card of an older version gets the same settings. It
# prints the name of each file that it writes, and writes none that is there already.
# DESTDIR names another root than /.
set -eu

root=${DESTDIR-}
manager=$root/etc/NetworkManager
# The checksum of the skep-link-local.conf that kept a link-local address beside a lease.
outdated_link_local='645472029 189'
# The kernel gives its first PID namespace this number.
initial_pid_namespace='pid:[4026531836]'

# Creates the file $1 with the input, and gives it the mode $2. An existing one may have
# the owner's changes, so it stays, unless it is exactly as an older card has written it.
put() {
    if [ -e "$1" ] || [ -L "$1" ]; then
        [ "$(cksum <"$1")" = "$outdated_link_local" ] || return 0
    fi
    mkdir -p "${1%/*}"
    # Some of these directories' programs would read any name but a hidden one.
    new=${1%/*}/.${1##*/}.new
    cat >"$new"
    chmod "${2:-644}" "$new"
    sync
    mv -f "$new" "$1"
    sync
    echo "wrote $1"
}

# Lets the hardware reset a board whose kernel or systemd hangs. A shorter time would
# also reset one with a slow card. The system's own files sort later, and win.
enable_watchdog() {
    put "$root/etc/systemd/system.conf.d/10-skep-watchdog.conf" <<END
# Written by skep card.
[Manager]
RuntimeWatchdogSec=1min
END
}

# An oops can leave a lock held for ever, while systemd goes on feeding the watchdog.
# A Raspberry Pi's kernel has no lockup detectors, and notices a lockup as an RCU stall.
# A stall that lasts is reported about once a minute. Hung tasks cause no panic, because
# a slow card or an absent NFS server makes them too.
restart_after_kernel_faults() {
    settings=$root/etc/sysctl.d/10-skep-panic.conf
    [ ! -e "$settings" ] || return 0
    put "$settings" <<END
# Written by skep card: restart ten seconds after an oops or a lockup.
kernel.panic = 10
kernel.panic_on_oops = 1
-kernel.softlockup_panic = 1
-kernel.hardlockup_panic = 1
-kernel.max_rcu_stall_to_panic = 3
-kernel.panic_on_rcu_stall = 1
END
    # These settings have no namespace, so a system in a container leaves them to its host.
    [ "$(readlink "$root/proc/self/ns/pid")" = "$initial_pid_namespace" ] || return 0
    # systemd lets the owner's files win. Without a prefix, it would reset the network's settings.
    sed -n 's|^-\{0,1\}kernel\.\([a-z_]*\) .*|--prefix=/kernel/\1|p' "$settings" |
        xargs "$root/usr/lib/systemd/systemd-sysctl" ||
        echo "$settings applies only from the next boot"
}

# Has the firmware reserve 64 KiB of memory, in which a panic's log outlasts the restart.
# A line that names ramoops is the owner's choice, even as a comment. FAT has no atomic
# rename, so this only appends.
keep_panic_logs() {
    config=$root/boot/firmware/config.txt
    [ -e "$root/boot/firmware/overlays/ramoops.dtbo" ] && [ -w "$config" ] || return 0
    ! grep -q ramoops "$config" || return 0
    printf '\n[all]\n# Written by skep card: keep the log of a kernel panic.\ndtoverlay=ramoops\n' >>"$config"
    sync
    echo "wrote $config"
}

# skep.service has these too, but an upgrade replaces only the program.
complete_unit() {
    put "$root/etc/systemd/system/skep.service.d/10-skep-watchdog.conf" <<END
# Written by skep card: systemd restarts an agent that hangs.
[Service]
NotifyAccess=main
WatchdogSignal=SIGKILL
END
    put "$root/etc/systemd/system/skep.service.d/10-skep-no-swap.conf" <<END
# Written by skep card: the agent's memory has keys and secrets.
[Service]
MemorySwapMax=0
END
}

# NetworkManager can fall back to a link-local address since 1.52.
has_fallback() {
    version=$("$root/usr/sbin/NetworkManager" --version 2>/dev/null) || return 1
    printf '1.52\n%s\n' "$version" | sort -V -C
}

# An older one keeps that address beside the lease, and multicast would leave from it.
# The kernel removes this route with the lease.
route_multicast() {
    put "$manager/dispatcher.d/50-skep-multicast" 755 <<'END'
#!/bin/sh
# Written by skep card: send multicast from the leased address, not the link-local one.
[ -n "${DHCP4_IP_ADDRESS-}" ] || exit 0
ip -4 route show 224.0.0.0/4 dev "$1" | grep -q 'scope link' || exit 0
ip route replace 224.0.0.0/4 dev "$1" src "$DHCP4_IP_ADDRESS" metric 1
END
}

configure_network() {
    link_local=4
    if ! has_fallback; then
        link_local=3
        route_multicast
    fi
    put "$manager/conf.d/skep-wifi.conf" <<END
# Written by skep card: power saving stalls the link for seconds.
[connection-skep-wifi]
match-device=type:wifi
wifi.powersave=2
END
    put "$manager/conf.d/skep-veths.conf" <<END
# Written by skep card: these interfaces belong to containers.
[keyfile]
unmanaged-devices+=interface-name:veth???????????
END
    put "$manager/conf.d/skep-link-local.conf" <<END
# Written by skep card: without a lease, take a link-local address and keep asking.
[connection-skep-link-local]
match-device=type:ethernet
ipv4.link-local=$link_local
ipv4.dhcp-timeout=2147483647
END
}

enable_watchdog
restart_after_kernel_faults
complete_unit
[ ! -d "$manager/conf.d" ] || configure_network
keep_panic_logs
