# Marks entropy.pyx as compiled.
