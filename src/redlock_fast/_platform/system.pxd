from redlock_fast._platform.forks cimport process_now
