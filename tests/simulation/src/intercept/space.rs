//! `statfs` and `fallocate`, for disks with a capacity. The store makes these system calls without
//! the C library, so a seccomp filter turns them into a signal.

use std::ffi::CStr;
use std::path::Path;

use libc::{c_int, c_long, c_void, sock_filter, ucontext_t};

use crate::kernel::capacity;

/// For the calling thread, and those that it starts.
pub fn trap_space_calls() {
    let step = |code: u32, jt, k| sock_filter { code: code as u16, jt, jf: 0, k };
    let mut filter = [
        // The call's number.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, 2, libc::SYS_statfs as u32),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_fallocate as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_TRAP),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: the kernel copies both structures, and zeros are a valid `sigaction`.
    let status = unsafe {
        let (sa_sigaction, sa_flags) = (handle as *const () as usize, libc::SA_SIGINFO);
        let action = libc::sigaction { sa_sigaction, sa_flags, ..std::mem::zeroed() };
        libc::sigaction(libc::SIGSYS, &action, std::ptr::null_mut())
            | libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
            | libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program)
    };
    assert_eq!(status, 0, "seccomp: {}", std::io::Error::last_os_error());
}

/// The call's number, its first four arguments, and the place of its result.
#[cfg(target_arch = "x86_64")]
fn registers(context: &mut ucontext_t) -> (c_long, [u64; 4], &mut i64) {
    use libc::{REG_R10, REG_RAX, REG_RDI, REG_RDX, REG_RSI};
    let all = &mut context.uc_mcontext.gregs;
    let arguments = [REG_RDI, REG_RSI, REG_RDX, REG_R10].map(|it| all[it as usize] as u64);
    (all[REG_RAX as usize], arguments, &mut all[REG_RAX as usize])
}

#[cfg(target_arch = "aarch64")]
fn registers(context: &mut ucontext_t) -> (c_long, [u64; 4], &mut u64) {
    let all = &mut context.uc_mcontext.regs;
    (all[8] as c_long, [all[0], all[1], all[2], all[3]], &mut all[0])
}

/// The signal is synchronous, so this may do all that the caller could.
unsafe extern "C" fn handle(_signal: c_int, _info: *mut c_void, context: *mut ucontext_t) {
    // SAFETY: the kernel vouches for the context, and the caller for the pointers in it.
    unsafe {
        let (number, [first, second, offset, length], result) = registers(&mut *context);
        let outcome = if number == libc::SYS_statfs {
            let path = CStr::from_ptr(first as _).to_string_lossy();
            let free = capacity::free(Path::new(&*path));
            let answer = &mut *(second as *mut libc::statfs);
            *answer = std::mem::zeroed();
            (answer.f_bsize, answer.f_frsize) = (1, 1);
            (answer.f_blocks, answer.f_bfree, answer.f_bavail) = (u64::MAX, free, free);
            Ok(())
        } else if second == 0 {
            capacity::allocate(first as c_int, offset + length)
        } else {
            Err(libc::EOPNOTSUPP)
        };
        *result = outcome.err().map_or(0, |errno| -errno) as _;
    }
}
