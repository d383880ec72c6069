#!/bin/sh
# Installs skep at a board's first boot. `skep card` wrote this file.
#
# It works in two steps, and each can be repeated after a power cut:
#
#   first-boot           cmdline.txt starts this. It moves the hook from there to
#                        skep-card.service, because Raspberry Pi Imager's script
#                        and Debian both rewrite cmdline.txt during this boot.
#   first-boot install   skep-card.service starts this, at every boot until it has
#                        succeeded. It then removes the unit and this directory.
#
# A failure is reported in the journal, and in error.txt beside this file.
# DESTDIR names another root than /.
set -eu

root=${DESTDIR-}
card=/boot/firmware/skep-card
archive=$root$card/release.tar.gz
unit=$root/etc/systemd/system/skep-card.service
link=$root/etc/systemd/system/multi-user.target.wants/skep-card.service
work=$root/var/lib/skep-card
tries=$root/var/lib/skep-card-tries
log=$root/run/skep-card.log
hook='@HOOK@'

report() {
    status=$?
    rm -f "$tries"
    cat "$log" >&4
    if [ "$status" -ne 0 ]; then
        { echo "skep was not installed (exit status $status):" && cat "$log"; } >"$root$card/error.txt"
        sync
    fi
}

add_unit() {
    cat >"$unit.new" <<END
[Unit]
Description=Install skep from the card
RequiresMountsFor=$card
# cloud-init sets the host's name and creates the users.
After=cloud-config.target
After=NetworkManager.service
# Until these have grown the root file system, it has no room for a bundle's images.
After=rpi-resize.service systemd-growfs-root.service resize2fs_once.service
After=kernel-command-line.service
StartLimitIntervalSec=infinity
StartLimitBurst=5

[Service]
Type=exec
ExecStart=/bin/sh $card/first-boot install
Restart=on-failure
RestartSec=30
END
    sync
    mv -f "$unit.new" "$unit"
    mkdir -p "${link%/*}"
    ln -sf ../skep-card.service "$link"
    sync
}

# Overwrites the hook with spaces. FAT has no atomic rename, and a board does not
# boot without this file, so its size and its place on the card stay as they are.
blank_hook() {
    # One descriptor for reading and writing, in case another program replaces the file.
    exec 3<"$root/boot/firmware/cmdline.txt"
    line=$(cat /dev/fd/3)
    case $line in *" ${hook%% *}"*) ;; *) return 0 ;; esac
    for word in $hook; do
        case $line in *" $word"*)
            line=${line%%" $word"*}$(printf " %${#word}s" '')${line#*" $word"}
            ;;
        esac
    done
    printf %s "$line" | dd of=/dev/fd/3 bs=4096 iflag=fullblock conv=notrunc,fsync status=none
}

# NetworkManager counts as started some seconds before it answers.
reload_network_manager() {
    for _ in $(seq 60); do
        ! nmcli general reload conf || return 0
        sleep 1
    done
    echo "NetworkManager was not reloaded: without DHCP, this board needs another boot"
    return 1
}

apply_network_settings() {
    # A NetworkManager that starts later reads the files by itself.
    if [ -z "$root" ] && systemctl -q is-active NetworkManager && reload_network_manager; then
        LC_ALL=C nmcli -g DEVICE,TYPE,STATE device | while IFS=: read -r device type state; do
            case $type:$state in ethernet:connecting* | ethernet:disconnected)
                nmcli --wait 0 device connect "$device" || echo "$device was not activated"
                ;;
            esac
        done
    fi
}

# Counts the installations that a reset has ended. A board without skep is of no use, so
# it never gives up, and only stays up for a while with the reason on its card.
count_try() {
    mkdir -p "${tries%/*}"
    printf . >>"$tries"
    sync
    resets=$(($(wc -c <"$tries") - 1))
    if [ $resets -ge 4 ]; then
        echo "the board was reset $resets times while skep was installed, and tries again" \
            "after five minutes: check the power supply" | tee "$root$card/error.txt" >&4
        sync
        sleep 300
    fi
}

install_release() {
    rm -rf "$work"
    mkdir -p "$work"
    tar -xzf "$archive" -C "$work" --strip-components=1 --no-same-owner
    sh "$work/install" --no-start ${root:+--root "$root"}
    # The group grants root, so only users who have that by sudo join it.
    if grep -q ^docker: "$root/etc/group"; then
        for user in $(sed -n 's/^sudo:.*://p' "$root/etc/group" | tr , ' '); do
            usermod --append --groups docker ${root:+--prefix "$root"} "$user" ||
                echo "$user did not join the group docker"
        done
    fi
    rm -rf "$work"
    sync
    # Its absence records that the installation is on the disk.
    rm "$archive"
}

exec 4>&1 >"$log" 2>&1
trap report EXIT

if [ "${1-}" != install ]; then
    add_unit
    blank_hook
    # If Imager's script runs next, it names the host and the user, and then reboots.
    grep -qF systemd.unit=kernel-command-line.target "$root/proc/cmdline" ||
        systemctl start --no-block skep-card.service
    exit
fi

if [ -e "$archive" ]; then
    count_try
    sh "$root$card/board-settings"
    apply_network_settings
    install_release
elif [ ! -x "$root/usr/local/bin/skep" ]; then
    echo "$archive is missing: write the card again"
    exit 1
fi
systemctl daemon-reload
systemctl restart --no-block skep.service
blank_hook
sync
rm -f "$link" "$unit"
sync
rm -rf "$root$card"
sync
echo "skep is installed"
