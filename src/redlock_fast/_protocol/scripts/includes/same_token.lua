-- Compares the tokens of two values, and ignores their labels.
--
-- A value is a token, optionally followed by a label, which begins with LABEL. Values of any other
-- form, such as the tokens of other libraries, match only if they are equal.
--
-- Needs  held  what the server returned for the key: a string, false or an error
--        ours  the client's value
-- Sets   same  whether both have the same token

-- This is not a function, because the server would create that anew in each run of a script.
local same = held == ours or type(held) == 'string'
  and held:sub(1, TOKEN_LENGTH) == ours:sub(1, TOKEN_LENGTH)
  and (held:sub(LABEL_START) == '' or held:sub(LABEL_START, LABEL_END) == LABEL)
  and (ours:sub(LABEL_START) == '' or ours:sub(LABEL_START, LABEL_END) == LABEL)
