//! The program. Only this file knows the commit, so a new commit does not recompile the library.

fn main() -> std::process::ExitCode {
    kijabi_store::main(kijabi_commit::short!())
}
