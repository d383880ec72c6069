#!/bin/sh
# install.sh DIR: installs the packages that DIR/pending lists. systemd runs it apart from the
# agent, and again at each boot until it has written DIR/result: nothing, or why dpkg has failed.
#
# Installing the same files again repairs all that a power cut leaves half done.
set -eu
cd "$1"
export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
# With a thread for each core, xz takes more memory than a small board has.
export DPKG_DEB_THREADS_MAX=1
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

# A package that needs another to be configured first waits for the next pass.
passes_max=5
# Other programs may hold the locks for five minutes in all, as when the system's own timer runs apt.
busy_waits_max=30
busy_waits=0
debconf=/var/cache/debconf/config.dat
# A package may reset the board at each boot. These limit the runs that begin with the same
# packages done, and all runs.
stuck_runs_max=3
runs_max=10

finish() {
    sync
    printf %s "$1" >result.new
    sync result.new
    mv result.new result
    sync .
    rm pending
    sync .
    exit 0
}

finish_with_failure() {
    # The line before dpkg's error is the last one of the package's own script.
    reason=$(grep -B1 -A2 '^dpkg.*\(error\|dependency problems\)' log | head -n 5)
    finish "${reason:-dpkg has failed}"
}

# Waits for the program that has locked $1, and ends the installation if that takes too long.
wait_for_lock() {
    holder=$(lslocks --noheadings --raw --output COMMAND,PID,PATH |
        sed -nE "s|^([^ ]*) ([0-9]*) $1.*|\1 (process \2)|p" | head -n 1)
    reason="${holder:-another program} has locked $1"
    [ $busy_waits -lt $busy_waits_max ] || finish "$reason: let it finish or end it, and try again"
    echo "waiting, because $reason"
    busy_waits=$((busy_waits + 1))
    sleep 10
}

run_dpkg() {
    # dpkg would not wait for this lock, and would leave each package that uses debconf half installed.
    while [ -e $debconf ] && ! flock --nonblock $debconf true; do
        wait_for_lock $debconf
    done
    until timeout 2h dpkg --force-confold --force-confdef --auto-deconfigure "$@" </dev/null >log 2>&1; do
        status=$?
        cat log
        # A package's script that hangs would do so again in each pass.
        case $status in
        124) finish "dpkg has not ended within two hours, at: $(tail -n 1 log)" ;;
        143) finish "dpkg was ended, at: $(tail -n 1 log)" ;;
        esac
        grep -q '^dpkg: error: .*lock' log || return 1
        wait_for_lock /var/lib/dpkg/lock
    done
    cat log
}

# The initramfs is a boot file, so a stand-in only records that a new one is due.
hold_initramfs() {
    mkdir -p held
    printf '#!/bin/sh\n: >"%s/../initramfs-due"\n' "$PWD" >held/update-initramfs
    chmod +x held/update-initramfs
    PATH=$PWD/held:$PATH
}

# Notes on the disk how far dpkg has come, before it can reset the board again.
count_run() {
    # shellcheck disable=SC2016 # dpkg-query expands these.
    states=$(dpkg-query --show --showformat='${Package} ${Version} ${Status}\n') || true
    progress=$(echo "$states" | cksum)
    touch runs
    runs=$(wc -l <runs)
    if [ "$(grep -acxF "$progress" runs)" -ge $stuck_runs_max ] || [ "$runs" -ge $runs_max ]; then
        names=$(echo "$states" | sed -n 's/ .* half-.*//p')
        [ -n "$names" ] || names=$(sed 's|.*/||' pending)
        names=$(echo "$names" | head -n 5 | paste -sd ' ')
        finish "the board was reset $runs times while dpkg installed $names: check the package and the power supply"
    fi
    echo "$progress" >>runs
    sync runs .
}

[ ! -e result ] || finish "$(cat result)"
count_run
if [ ! -e changes-boot-files ]; then
    hold_initramfs
fi
set --
while read -r file; do
    set -- "$@" "$file"
done <pending

pass=1
until run_dpkg --install "$@"; do
    [ $pass -lt $passes_max ] || finish_with_failure
    run_dpkg --configure --pending || true
    # What this run has configured needs no second installation.
    [ $pass -gt 1 ] || set -- --skip-same-version "$@"
    pass=$((pass + 1))
done
run_dpkg --configure --pending || finish_with_failure
finish ''
