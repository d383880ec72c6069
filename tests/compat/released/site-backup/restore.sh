#!/bin/sh
# Fills each empty volume that is mounted in /backup/files/volumes from the last complete backup.
set -eu

# It marks a volume whose restore has begun, so that a power cut does not leave half the files in use.
marker=.restore-is-incomplete

restore() {
    touch "$1/$marker"
    # The first card of a site finds no repository.
    error=$(restic cat config 2>&1) || restic init || { echo "$error"; return 1; }
    snapshots=$(restic snapshots --tag complete --json) || return
    if [ "$snapshots" = "[]" ] || [ "$snapshots" = null ]; then
        echo "There is no backup yet, so $1 starts empty."
    else
        restic restore --tag complete latest --target / --include "$1" || return
        sync
        [ "$(ls -A "$1")" != "$marker" ] || echo "WARNING: the last backup has nothing in $1, so it starts empty."
        restic ls --tag complete latest /backup/files/volumes | grep ^/backup/files/volumes/ | while read -r saved; do
            [ -e "$saved" ] || echo "WARNING: the backup also has $saved, which is not mounted here, and is NOT restored."
        done
    fi
    rm "$1/$marker"
}

for volume in /backup/files/volumes/*; do
    [ -d "$volume" ] || { echo "Mount each volume at /backup/files/volumes/NAME."; exit 1; }
    # A backup has each volume under its full name, so under any other nothing would come back.
    name=$(sed -n "s|.*/\([^/ ]*\)/_data $volume .*|\1|p" /proc/self/mountinfo)
    if [ -z "$name" ]; then
        echo "No named volume is mounted at $volume. Keep data in one, and not in a directory such as ./data."
        exit 1
    elif [ "$name" != "${volume##*/}" ]; then
        echo "The volume $name is mounted at $volume. Mount it at /backup/files/volumes/$name."
        exit 1
    fi
    if [ -e "$volume/$marker" ] || [ -z "$(ls -A "$volume")" ]; then
        # A service that starts without its data does more harm than one that waits.
        until restore "$volume"; do
            echo "$volume is not restored yet. Trying again in a minute."
            sleep 60
        done
    else
        echo "$volume has data, and stays as it is."
    fi
done
