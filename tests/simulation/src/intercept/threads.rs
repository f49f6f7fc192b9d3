//! Threads, and what they block on: futexes in Rust, mutexes and condition variables in RocksDB.

use std::sync::LazyLock;

use libc::{
    c_int, c_long, c_void, clockid_t, pthread_cond_t, pthread_mutex_t, pthread_t, timespec,
};

use super::returned;
use super::time::{deadline, kind};
use crate::kernel::clock::Kind;
use crate::kernel::threads::{self, Key, Turn};
use crate::kernel::{MICROSECOND, MILLISECOND, Outcome, with};

type Routine = extern "C" fn(*mut c_void) -> *mut c_void;

/// The C library runs the destructors of a thread's variables in so many rounds.
const DESTRUCTOR_ROUNDS: usize = 4;

/// A variable of each thread whose destructor ends its turn, after all others have run.
static LAST: LazyLock<libc::pthread_key_t> = LazyLock::new(|| {
    unsafe extern "C" fn destroy(round: *mut c_void) {
        if round.addr() == DESTRUCTOR_ROUNDS {
            return threads::end();
        }
        unsafe { libc::pthread_setspecific(*LAST, round.wrapping_byte_add(1)) };
    }
    let mut key = 0;
    assert_eq!(unsafe { libc::pthread_key_create(&raw mut key, Some(destroy)) }, 0);
    key
});

struct Start(&'static Turn, Routine, *mut c_void);

extern "C" fn run(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has made the box for this thread.
    let Start(turn, routine, argument) = *unsafe { Box::from_raw(start.cast()) };
    threads::begin(turn);
    unsafe { libc::pthread_setspecific(*LAST, std::ptr::without_provenance(1)) };
    routine(argument)
}

unsafe fn futex(
    word: *const u32,
    operation: c_int,
    value: u32,
    time: *const timespec,
) -> Outcome<c_long> {
    let key = Key::Address(word.addr());
    let on = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => return Ok(with(|kernel| kernel.wake(key, value as usize)) as c_long),
        libc::FUTEX_WAIT => None,
        libc::FUTEX_WAIT_BITSET => Some(Kind::Monotonic),
        other => panic!("the futex operation {other} is not simulated"),
    };
    if unsafe { *word } != value {
        return Err(libc::EAGAIN);
    }
    let deadline = unsafe { time.as_ref() }.map(|time| deadline(*time, on));
    if threads::wait(key, deadline) { Ok(0) } else { Err(libc::ETIMEDOUT) }
}

unsafe fn await_signal(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    deadline: Option<u64>,
) -> c_int {
    unsafe { libc::pthread_mutex_unlock(mutex) };
    let is_woken = threads::wait(Key::Address(condition.addr()), deadline);
    unsafe { pthread_mutex_lock(mutex) };
    if is_woken { 0 } else { libc::ETIMEDOUT }
}

intercept! {
    fn pthread_create(out: *mut pthread_t, options: *const c_void, routine: Routine, argument: *mut c_void) -> c_int {
        let create = |turn| unsafe {
            let start = Box::into_raw(Box::new(Start(turn, routine, argument)));
            assert_eq!(pthread_create(out, options, run, start.cast()), 0, "no thread");
            *out as usize
        };
        with(|kernel| kernel.spawn(create));
        Some(0)
    }

    fn pthread_join(thread: pthread_t, _result: *mut *mut c_void) -> c_int {
        threads::await_end(thread as usize);
        None
    }

    fn sched_yield() -> c_int {
        threads::sleep(0);
        Some(0)
    }

    // It is taken only while its holder is blocked, which is rare enough for polling.
    fn pthread_mutex_lock(mutex: *mut pthread_mutex_t) -> c_int {
        let mut pause = 50 * MICROSECOND;
        while unsafe { libc::pthread_mutex_trylock(mutex) } == libc::EBUSY {
            threads::sleep(pause);
            pause = (2 * pause).min(20 * MILLISECOND);
        }
        Some(0)
    }

    fn pthread_cond_wait(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t) -> c_int {
        Some(unsafe { await_signal(condition, mutex, None) })
    }

    fn pthread_cond_timedwait(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t, time: *const timespec) -> c_int {
        Some(unsafe { pthread_cond_clockwait(condition, mutex, libc::CLOCK_REALTIME, time) })
    }

    fn pthread_cond_clockwait(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t, clock: clockid_t, time: *const timespec) -> c_int {
        Some(unsafe { await_signal(condition, mutex, Some(deadline(*time, Some(kind(clock))))) })
    }

    fn pthread_cond_signal(condition: *mut pthread_cond_t) -> c_int {
        with(|kernel| kernel.wake(Key::Address(condition.addr()), 1));
        Some(0)
    }

    fn pthread_cond_broadcast(condition: *mut pthread_cond_t) -> c_int {
        with(|kernel| kernel.wake(Key::Address(condition.addr()), usize::MAX));
        Some(0)
    }

    // Variadic in C; Linux passes such integers like fixed ones.
    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, _e: usize, _f: usize) -> c_long {
        match number {
            libc::SYS_futex => returned(unsafe { futex(a as _, b as _, c as _, d as _) }),
            libc::SYS_getrandom => Some(unsafe { libc::getrandom(a as _, b, 0) } as c_long),
            _ => None,
        }
    }
}
