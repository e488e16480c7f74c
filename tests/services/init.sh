# shellcheck shell=sh
# The end of a server's script, which is the first process. As `init` does, it reaps the daemons' processes, and passes
# SIGTERM on to them. The lines before it define `stop_service`.

shut_down() {
    stop_service
    signalled=' '
    while :; do
        is_alone=true
        for process in /proc/[0-9]*; do
            read -r status 2>/dev/null <"$process/stat" || continue
            case ${status##*) } in ?" $$ "*) is_alone=false ;; *) continue ;; esac
            # Some services take a second signal as the order to give up their data.
            case $signalled in *" $process "*) ;; *) kill "${process#/proc/}" 2>/dev/null || true ;; esac
            signalled="$signalled$process "
        done
        if $is_alone; then break; fi
        sleep 0.2
    done
    echo the service has stopped
    exit
}

trap shut_down TERM
sleep infinity &
echo the service was started
wait
