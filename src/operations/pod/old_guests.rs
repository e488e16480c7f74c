//! Recognises a guest of release 0.4 by its answer to an order.

use lockstep_abi::exec::pod;
use lockstep_cluster::local_system::invocation::COMPOSE;

/// The exit status for a program that is not found. No order ends with it.
const NO_SUCH_PROGRAM: u8 = 127;

/// Why a guest has not carried an order out, given its `text` and the exit `status`.
pub(super) fn refusal(vm: &str, order: &str, text: &str, status: Option<u8>) -> anyhow::Error {
    // The kernel of release 0.4 knows no orders, and looks for a program that is named like the argument.
    if order == pod::SIGNAL && status == Some(NO_SUCH_PROGRAM) {
        return anyhow::anyhow!(
            "`{vm}` was booted by release 0.4, whose kernel cannot send this signal. It can after its next boot \
             ({COMPOSE} restart). Until then, run `kill` in the service (lockstep compose exec)"
        );
    }
    anyhow::anyhow!("`{vm}`: {text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_that_takes_a_signal_for_a_program_is_of_release_0_4() {
        let said = |text, status| refusal("vm", pod::SIGNAL, text, Some(status)).to_string();
        assert!(said("cannot run 1: No such file or directory", 127).starts_with("`vm` was booted by release 0.4"));
        assert_eq!(said("`web` does not run", 1), "`vm`: `web` does not run");
    }
}
