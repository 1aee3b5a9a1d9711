// Decides which collectives of a program are right without one of its ranks. The mean of the
// gradients is. A copy of another rank's data never is. docs/collectives.md has the table.
#pragma once

#include <cstdint>

#include "core/round_shape.hpp"

namespace papilio::fault {

// What the calling thread has done last. `other` includes the backward pass and what follows it.
enum class Phase : std::uint8_t { other, forward, update, evaluation };

struct ProgramState {
  Phase phase = Phase::other;
  bool trains = false;       // a training step has begun in this process
  bool discardable = false;  // a job's step is under way, and its update is still to come
  bool unmodified = false;   // the script has asked for another backend
};

// Why a call needs a rank. With `root`, it needs only the root of its broadcast. With `setup`, it
// needs the rank only if the program goes on to train.
enum class Need : std::uint8_t {
  none,
  evaluation,
  forward,
  update,
  gather,
  reduction,
  root,
  barrier,
  setup,
};

Need needOf(const RoundShape& shape, const ProgramState& program);

// What happens to a call that lacks a rank which it needs.
enum class Answer : std::uint8_t { fail, fail_update, fail_training, discard_step, warn };

// `accepts`: the program has set substitute="warn".
Answer answerTo(Need need, const ProgramState& program, bool accepts);

// Completes the sentence "The call needs an absent rank, because ...".
const char* reasonOf(Need need);

}  // namespace papilio::fault
