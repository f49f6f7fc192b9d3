//! Clocks, sleeps and randomness.

use libc::{c_int, c_uint, c_void, clockid_t, time_t, timespec, timeval};

use crate::kernel::clock::Kind;
use crate::kernel::threads::{self, Key};
use crate::kernel::{MICROSECOND, SECOND, with};

pub(super) fn kind(clock: clockid_t) -> Kind {
    match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => Kind::Wall,
        _ => Kind::Monotonic,
    }
}

/// The true time of a reading of the clock `on`, or of the end of a span if that is `None`.
pub(super) fn deadline(time: timespec, on: Option<Kind>) -> u64 {
    let time = (time.tv_sec as u64).saturating_mul(SECOND).saturating_add(time.tv_nsec as u64);
    with(|kernel| match on {
        Some(kind) => kernel.when(kind, time),
        None => kernel.after(time),
    })
}

fn read(kind: Kind) -> timespec {
    let now = with(|kernel| kernel.read_clock(kind));
    timespec { tv_sec: (now / SECOND) as _, tv_nsec: (now % SECOND) as _ }
}

intercept! {
    fn clock_gettime(clock: clockid_t, out: *mut timespec) -> c_int {
        unsafe { *out = read(kind(clock)) };
        Some(0)
    }

    fn gettimeofday(out: *mut timeval, _zone: *mut c_void) -> c_int {
        let timespec { tv_sec, tv_nsec } = read(Kind::Wall);
        unsafe { *out = timeval { tv_sec, tv_usec: tv_nsec / 1000 } };
        Some(0)
    }

    fn time(out: *mut time_t) -> time_t {
        let now = read(Kind::Wall).tv_sec;
        if let Some(out) = unsafe { out.as_mut() } {
            *out = now;
        }
        Some(now)
    }

    fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, _left: *mut timespec) -> c_int {
        let on = (flags == libc::TIMER_ABSTIME).then(|| kind(clock));
        threads::wait(Key::Time, Some(deadline(unsafe { *time }, on)));
        Some(0)
    }

    fn nanosleep(span: *const timespec, left: *mut timespec) -> c_int {
        Some(unsafe { clock_nanosleep(libc::CLOCK_MONOTONIC, 0, span, left) })
    }

    fn usleep(micros: c_uint) -> c_int {
        threads::sleep(u64::from(micros) * MICROSECOND);
        Some(0)
    }

    fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
        if length > 0 {
            let buffer = unsafe { std::slice::from_raw_parts_mut(buffer.cast(), length) };
            with(|kernel| kernel.fill_random(buffer));
        }
        Some(length as isize)
    }
}
