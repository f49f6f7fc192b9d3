//! The program that `scripts/fuzz.sh` builds and links with libFuzzer.
//!
//! Without arguments it lists the targets. `fuzz TARGET DIRECTORY [libFuzzer's arguments]` writes the
//! seeds to DIRECTORY/corpus and fuzzes. A panic does not end the run: the shortest input for each
//! place that panics is kept as DIRECTORY/panic-PLACE, and the message beside it.

use std::ffi::{CString, c_char, c_int};
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock};
use std::{fs, panic};

use kijabi_fuzz::{TARGETS, Target};

static RUN: OnceLock<(&Target, PathBuf)> = OnceLock::new();
/// The place and the message of the last panic.
static PANIC: Mutex<Option<(String, String)>> = Mutex::new(None);

#[allow(unsafe_code)]
unsafe extern "C" {
    fn LLVMFuzzerRunDriver(
        count: *mut c_int,
        arguments: *mut *const *const c_char,
        run: extern "C" fn(*const u8, usize) -> c_int,
    ) -> c_int;
}

extern "C" fn run(data: *const u8, size: usize) -> c_int {
    let (target, directory) = RUN.get().expect("set by main");
    // SAFETY: libFuzzer passes an allocation of `size` bytes that outlives the call.
    #[allow(unsafe_code)]
    let input = unsafe { std::slice::from_raw_parts(data, size) };
    let _ = panic::catch_unwind(|| (target.run)(input));
    let Some((place, message)) = PANIC.lock().expect("not poisoned").take() else { return 0 };
    let path = directory.join(format!("panic-{place}"));
    if fs::metadata(&path).ok().is_none_or(|kept| kept.len() > size as u64) {
        fs::write(path, input).expect("write the input");
        fs::write(directory.join(format!("panic-{place}.txt")), message)
            .expect("write the message");
    }
    0
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let [program, name, directory, rest @ ..] = &arguments[..] else {
        for target in TARGETS {
            println!("{}", target.name);
        }
        return;
    };
    let target = TARGETS.iter().find(|target| target.name == name).expect("a known target");
    let directory = &RUN.get_or_init(|| (target, directory.into())).1;
    fs::create_dir_all(directory.join("corpus")).expect("create the corpus");
    for (number, seed) in (target.seeds)().iter().enumerate() {
        fs::write(directory.join(format!("corpus/seed-{number}")), seed).expect("write a seed");
    }
    panic::set_hook(Box::new(|info| {
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let place = place.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        *PANIC.lock().expect("not poisoned") = Some((place, info.to_string()));
    }));
    let texts = [program].into_iter().chain(rest);
    let texts: Vec<_> = texts.map(|text| CString::new(&**text).expect("no NUL")).collect();
    let pointers: Vec<_> = texts.iter().map(|text| text.as_ptr()).collect();
    let (mut count, mut first) = (pointers.len() as c_int, pointers.as_ptr());
    // SAFETY: `first` points to `count` C strings that outlive the call, which only reads them.
    #[allow(unsafe_code)]
    let code = unsafe { LLVMFuzzerRunDriver(&raw mut count, &raw mut first, run) };
    std::process::exit(code);
}
