# shellcheck shell=bash disable=SC2034 # the scripts that include this use its variables
# What scripts/test and scripts/release-check must agree on. They include it in the root of the tree.

# `backend` runs the guests. If that is not KVM, `no_kvm` says why.
backend=process no_kvm=
if [ ! -e /dev/kvm ]; then
    no_kvm="there is no /dev/kvm"
elif [ ! -r /dev/kvm ] || [ ! -w /dev/kvm ]; then
    no_kvm="this user may not read and write /dev/kvm"
elif [ "${LOCKSTEP_BACKEND:-}" = process ]; then
    no_kvm="LOCKSTEP_BACKEND is process"
else
    backend=kvm
fi

# `passes` is the directory for the results of tests on these sources. If there is none, `no_record` says why.
passes='' no_record=
settings=$(compgen -e | grep -E '^(LOCKSTEP|PROPTEST_CASES)' | grep -vxE 'LOCKSTEP_(BACKEND|COMMIT)' | head -n 1 || true)
if [ -n "$settings" ]; then
    no_record="$settings is set, and changes what tests do"
elif [ "$(git rev-parse --show-toplevel 2>/dev/null)" != "$(pwd -P)" ]; then
    no_record="this is not a checkout of git"
else
    sources=$(scripts/source-hash)
    passes=${XDG_CACHE_HOME:-$HOME/.cache}/lockstep/passes/$sources.$backend
fi
